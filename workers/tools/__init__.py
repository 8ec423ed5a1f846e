"""Diagnostic tools: the device self-test, the check of an Ascend node's setup, and the dump of compiled graphs."""
