"""Planning of replays and verifications, and the comparison of two jobs."""
