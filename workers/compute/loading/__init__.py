"""Importing and building the user's program."""
