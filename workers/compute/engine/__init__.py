"""The training step that all execution modes share: gradient accumulation, optimizer update and evaluation."""
