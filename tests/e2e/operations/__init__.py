"""Installation, clients, and operations on jobs, on a real service."""
