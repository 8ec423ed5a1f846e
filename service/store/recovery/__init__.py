"""Backup and restore of the databases, and their migration from SQLite to PostgreSQL."""
