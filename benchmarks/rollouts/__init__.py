"""The sections of `benchmarks.grpo`."""
