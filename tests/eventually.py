"""Polling for a condition, with the last observed value in the timeout error."""

import time
from collections.abc import Callable
from typing import TypeVar

Seen = TypeVar("Seen")
PATIENCE = 3.0
"""Limits are written for a machine of ordinary speed; CI's may be slower, and both suites of `make test` share it."""


def eventually(check: Callable[[], Seen], limit: float = 5.0) -> Seen:
    """Return the first truthy answer of `check`; AssertionError with the last one after `limit` ordinary seconds."""
    deadline, pause = time.monotonic() + PATIENCE * limit, 0.01
    while not (seen := check()):
        if time.monotonic() > deadline:
            raise AssertionError(f"after {PATIENCE * limit:g} s still {seen!r}")
        time.sleep(pause)
        pause = min(pause * 1.3, 0.3)  # what is asked takes time from what is waited for
    return seen
