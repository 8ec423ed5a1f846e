"""Pipeline parallelism: partitioning into stages, and their execution."""
