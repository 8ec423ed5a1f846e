"""Pure functions behind bitwise reproducibility: sampling, summation order, partitioning and schedules."""
