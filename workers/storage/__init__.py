"""Storage of checkpoints, job results and profiler traces in a directory shared by all nodes."""
