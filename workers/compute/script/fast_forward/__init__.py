"""Recording of a script's own training loop, and its fast-forward to a checkpoint. See docs/decisions/scripts.md.

Python's state depends only on what Python observes: the tensor values that it reads, clocks, and batches. A recording
logs those, and a checkpoint holds only tensors. A restarted script runs from its first line. From its first step on,
its calls of MindSpore return zeros, and its reads return the logged values. Its own code thereby rebuilds its counters,
schedulers and call stack, and the tensors get their values when it reaches the checkpoint.
"""
