"""Tests of `workers.weights`."""
