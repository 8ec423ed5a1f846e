"""Optimizers for `blocks` and `eager` execution: built without allocating state, and run in PyNative mode."""
