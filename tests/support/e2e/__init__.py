"""Jobs, faults and browser pages on a running service."""
