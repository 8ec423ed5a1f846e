"""Periodic cleanup and storage accounting, which run in the API process."""
