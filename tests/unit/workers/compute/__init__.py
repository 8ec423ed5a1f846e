"""Tests of `workers.compute`."""
