"""Optimizers: construction, `ctx.AdamW`, and sharding that is verified against the unsharded optimizer."""
