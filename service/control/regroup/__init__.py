"""Controller decisions that move a running job to a new set of ranks or a new layout without a restart."""
