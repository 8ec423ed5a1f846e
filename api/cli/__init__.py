"""The `muster` command-line interface."""
