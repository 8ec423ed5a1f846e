"""Tests of `workers.memory`."""
