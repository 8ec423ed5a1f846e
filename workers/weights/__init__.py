"""Conversion of checkpoints to weight files with the user's parameter names and whole shapes."""
