"""Tests of `workers.script.fast_forward`."""
