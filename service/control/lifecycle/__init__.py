"""Job transitions, restarts and goodput accounting."""
