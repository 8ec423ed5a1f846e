"""Tests of `workers.collectives`."""
