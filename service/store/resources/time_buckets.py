"""Time-weighted means over equal parts of a period."""

import math
from collections.abc import Iterator
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class TimeBuckets:
    """`count` equal parts of the period from `start` to `end`, in Unix seconds."""

    start: float
    end: float
    count: int

    @property
    def width(self) -> float:
        """A bucket's length in seconds."""
        return (self.end - self.start) / self.count

    def split_interval(self, started: float, ended: float) -> Iterator[tuple[int, float]]:
        """Yield the index of each bucket that an interval overlaps, and the fraction of the bucket that it covers."""
        started = max(started, self.start)
        ended = min(ended, self.end)
        width = self.width
        if started < ended:
            first = (started - self.start) / width
            last = min(self.count, (ended - self.start) / width)
            for index in range(int(first), math.ceil(last)):
                yield index, min(last, index + 1) - max(first, index)
