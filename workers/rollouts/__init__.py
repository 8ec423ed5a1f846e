"""Rollouts: the completions that a step samples with its own weights, and their rewards."""
