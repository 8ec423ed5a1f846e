"""Capacity allocation and rank placement."""
