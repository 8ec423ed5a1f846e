"""All access to MindSpore's private interfaces. selftest.py lists them; see docs/decisions/dependencies.md."""
