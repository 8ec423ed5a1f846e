"""Checkpoints in the storage: their files, their lineage, and how they are saved, loaded and verified."""
