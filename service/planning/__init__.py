"""The parallelism planner: pure cost models that rank layouts by step time and memory."""
