"""Tests of `workers.rollouts`."""
