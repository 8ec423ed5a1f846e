"""The API server: REST endpoints and web UI pages."""
