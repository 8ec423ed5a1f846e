"""Parts of benchmarks/npu.py: full-size models without weights, their traces, and estimates of their step time."""
