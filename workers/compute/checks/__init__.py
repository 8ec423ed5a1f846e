"""Startup and device checks for bitwise reproducibility."""
