"""Helper processes of the CLI and the API."""
