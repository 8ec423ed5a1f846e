"""Deterministic data loading: dataset adapters, per-sample seeding and collation."""
