"""Tests of `workers.data`."""
