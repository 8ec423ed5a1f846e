"""Tests of `workers.common`."""
