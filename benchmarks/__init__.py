"""Benchmarks of Muster and its peers. Run one with `python -m benchmarks.NAME [--check] [--full]`."""
