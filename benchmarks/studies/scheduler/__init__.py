"""A simulated cluster that compares scheduling policies."""
