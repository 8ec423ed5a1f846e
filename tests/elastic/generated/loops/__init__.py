"""Differential testing of own training loops: after kills, a drawn script must end exactly as in plain MindSpore."""
