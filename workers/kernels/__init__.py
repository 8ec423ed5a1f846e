"""CPU kernels in C whose results are the same on every CPU and thread count. See docs/decisions/runtime.md."""

VERSION = 1
"""Jobs record it. Any change to a kernel's results needs a new version, and stored jobs keep the old one."""
