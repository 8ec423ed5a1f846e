"""Prefetching of micro-batches in a forked process (docs/decisions/reproducibility.md)."""
