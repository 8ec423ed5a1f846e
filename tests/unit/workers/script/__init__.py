"""Tests of `workers.script`."""
