"""Local training runs with real or simulated ranks, and the processes that they fork from."""
