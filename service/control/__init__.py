"""The controller's scheduling and recovery decisions, as pure functions without I/O, clock, Ray or SQL."""
