"""Differential testing of elastic scripts: a seed draws a script, which must train as in plain MindSpore."""
