"""Tests of `workers.rank`."""
