"""Failure classification, hang detection, node health and fault drills."""
