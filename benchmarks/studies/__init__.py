"""Experiments that a decision page cites. `python -m benchmarks.studies.NAME` prints tables, and has no goals."""
