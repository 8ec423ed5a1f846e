"""Repositories and queries of jobs and sweeps, and of what belongs to them, such as checkpoints and webhooks."""
