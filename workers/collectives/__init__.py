"""Collective and point-to-point communication between ranks, over TCP and shared memory."""
