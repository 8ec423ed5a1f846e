"""Conditions on values that several groups share, as arguments for `Option.check`."""

POSITIVE = (lambda value: value > 0, "a positive number")
FRACTION = (lambda value: value < 1, "a fraction below 1")
STEPS_OR_FRACTION = (lambda value: value < 1 or value % 1 == 0, "a fraction below 1, or a number of steps")
