"""Tests of `workers.recipes`."""
