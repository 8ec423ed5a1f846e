"""Rescaling and changes of layout on a real service."""
