"""MindSpore's runtime in a rank: operators, threads, memory and processes."""
