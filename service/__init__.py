"""The control plane: job reconciliation, scheduling, persistence and process supervision."""
