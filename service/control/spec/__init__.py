"""The job spec: its model, coercion and validation."""
