"""All access to MindSpore's private interfaces. selftest.py lists them; see docs/decisions/dependencies.md.

The modules that a script's rank loads tolerate a missing private name at import, so that only its use fails.
"""
