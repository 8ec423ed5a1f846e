"""Diagnostic tools: the device self-test and the dump of compiled graphs."""
