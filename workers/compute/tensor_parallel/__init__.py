"""Tensor parallelism: `ctx.Sum` and `ctx.slice`."""
