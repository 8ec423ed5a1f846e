"""Published measurements on A100s, with which the planner's cost model is fitted and compared."""
