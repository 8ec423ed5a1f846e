"""Data loading, compared with MindSpore's own pipelines."""
