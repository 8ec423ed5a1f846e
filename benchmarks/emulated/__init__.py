"""Jobs on emulated NPUs: full-size models without weights, their traces, and estimates of their step time."""
