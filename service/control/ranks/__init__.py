"""Joining, leaving and standby ranks."""
