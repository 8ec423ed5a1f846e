"""Reward functions, and the process that runs them. Nothing here loads MindSpore."""
