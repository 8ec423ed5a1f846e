"""Checkpoint storage in a directory shared by all nodes."""
