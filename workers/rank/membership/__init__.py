"""Changes of membership: how ranks agree on a step, and synchronize their state."""
