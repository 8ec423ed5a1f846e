"""Recovery and rescaling of MindFormers' `run_mindformer.py`, through its own checkpoints."""
