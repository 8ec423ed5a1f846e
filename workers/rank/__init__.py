"""The rank process: startup, training loop, membership changes and communication with its host."""
