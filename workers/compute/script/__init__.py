"""MindSpore hooks for unmodified training scripts."""
