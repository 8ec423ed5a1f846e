"""Counter-based random numbers in place of stateful operators."""
