"""Polling for a condition, with the last observed value in the timeout error."""

import time
from collections.abc import Callable
from typing import TypeVar

Seen = TypeVar("Seen")
PATIENCE = 3.0
"""Timeout multiplier, because CI machines may be slow and run several tests at once."""


def eventually(check: Callable[[], Seen], limit: float = 5.0) -> Seen:
    """Poll `check` and return its first truthy result. Raises AssertionError after `limit` seconds, scaled."""
    deadline = time.monotonic() + PATIENCE * limit
    pause = 0.01
    while not (seen := check()):
        if time.monotonic() > deadline:
            raise AssertionError(f"after {PATIENCE * limit:g} s still {seen!r}")
        time.sleep(pause)
        pause = min(pause * 1.3, 0.3)  # frequent polling would slow down the awaited work
    return seen
