"""The UTC wall clock, and an interval timer that takes the current time as an argument."""

from datetime import UTC, datetime, timedelta


def utc_now() -> datetime:
    """Return the current time in UTC."""
    return datetime.now(UTC)


class IntervalTimer:
    """An interval timer that tolerates backward clock jumps."""

    def __init__(self, interval: timedelta) -> None:
        self._interval = interval
        self._last: datetime | None = None

    def begin_if_due(self, now: datetime) -> bool:
        """Return whether the interval has elapsed, and start the next one if so."""
        if self._last is not None and timedelta(0) <= now - self._last < self._interval:
            return False
        self._last = now
        return True

    def reset(self) -> None:
        """Make the timer due immediately."""
        self._last = None
