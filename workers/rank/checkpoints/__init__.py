"""Saving and restoring of a rank's state."""
