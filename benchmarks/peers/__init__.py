"""Plain MindSpore and PyTorch baselines, and their launchers."""
