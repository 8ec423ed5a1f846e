"""Users' networks, losses and optimizers, compared with plain MindSpore."""
