"""The cost profiler's name in 0.2.0, whose hosts start it from these files after an in-place upgrade."""

import runpy

runpy.run_module("workers.rank.profiling.cost_profile", run_name="__main__", alter_sys=True)
