"""Snapshots of the Python objects and files that a training script changes. Independent of MindSpore."""
