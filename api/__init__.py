"""The REST API and web UI, and their clients: the Python SDK and the CLI."""

VERSION = "0.7.0"
