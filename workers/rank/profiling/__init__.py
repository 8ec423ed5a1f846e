"""Cost profiling of a program, for the parallelism planner."""
