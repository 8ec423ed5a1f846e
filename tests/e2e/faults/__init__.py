"""Detection of faults, and recovery from them, on a real service."""
