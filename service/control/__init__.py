"""The decision core: pure functions without I/O, clock, Ray or SQL."""
