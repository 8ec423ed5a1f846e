"""Cell-level transformations: modes, mixed precision and graph wrappers."""
