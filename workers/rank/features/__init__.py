"""Features that take part in the training loop, mostly through the interface in `workers.rank.hooks`."""
