"""Setup, process supervision and diagnostics for an installation."""
