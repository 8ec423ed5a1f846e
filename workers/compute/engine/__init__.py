"""The training step: compiled graphs, gradient accumulation and evaluation."""
