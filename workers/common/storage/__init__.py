"""Storage of checkpoints, job results and profiler traces in a shared folder or an object store."""
