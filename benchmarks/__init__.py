"""The scoreboard (`python -m benchmarks`), and the studies that decision pages cite."""

import os

# The benchmarks measure training, with which the one-time conformance check would compete.
os.environ.setdefault("MUSTER_CONFORMANCE", "off")
