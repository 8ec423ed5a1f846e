"""Tests of the benchmarks' verdicts and workloads."""
