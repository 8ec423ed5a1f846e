"""Optimizer sharding, verified against the data flow of the unsharded optimizer."""
