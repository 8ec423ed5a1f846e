"""The conformance check: compares a job's first steps with plain MindSpore (docs/decisions/reproducibility.md)."""
