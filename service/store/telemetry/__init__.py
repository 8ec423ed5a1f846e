"""Ingestion and queries of the bulk database: metrics, logs and fingerprints."""
