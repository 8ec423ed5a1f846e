"""Discrete-event simulation that predicts the step time of ranks that wait for each other and share CPU cores."""

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count
from math import inf

Slowed = Callable[[int], float]
"""Slowdown factor as a function of the number of busy ranks."""


@dataclass(frozen=True, slots=True)
class RankTask:
    """One task of a rank."""

    needs: Hashable
    """Key of the input that the task waits for, or None."""
    computing: float
    pause: float
    """Sleep time after the computation, in seconds. It uses no core."""
    output: Hashable
    transfer_seconds: float = 0.0
    """Transfer time of the output to its consumer, in seconds."""


@dataclass(slots=True)
class Rank:
    """One rank, or `count` identical ranks that run in lockstep."""

    count: int
    tasks: list[RankTask]
    """Remaining tasks, in reverse order."""


def simulate_makespan(ranks: Sequence[Rank], slowed: Slowed) -> float:
    """Return the makespan of all tasks, in seconds."""
    return _Cores(slowed).run(ranks)


class _Cores:
    """A processor-sharing simulator."""

    def __init__(self, slowed: Slowed) -> None:
        self._slowed = slowed
        self._now = 0.0
        self._virtual_time = 0.0
        """The uncontended compute seconds that a continuously busy rank has received."""
        self._busy = 0
        self._computing: list[tuple[float, int, Rank]] = []
        """Heap of running tasks, ordered by virtual finish time."""
        self._events: list[tuple[float, int, Callable[[Rank], None], Rank]] = []
        """Heap of scheduled callbacks, ordered by real time."""
        self._arrival_times: dict[Hashable, float] = {None: 0.0}
        self._waiting: dict[Hashable, Rank] = {}
        self._tiebreakers = count()

    def run(self, ranks: Sequence[Rank]) -> float:
        """Return when the last rank is done."""
        for rank in ranks:
            self._schedule_next(rank)
        while self._events or self._computing:
            slowed = self._slowed(self._busy)
            ends = self._now + (self._computing[0][0] - self._virtual_time) * slowed if self._computing else inf
            if self._events and self._events[0][0] <= ends:
                when, _, act, rank = heappop(self._events)
                self._virtual_time += (when - self._now) / slowed
                self._now = when
                act(rank)
            else:
                self._virtual_time, _, rank = heappop(self._computing)
                self._now = ends
                self._pause(rank)
        return self._now

    def _schedule_next(self, rank: Rank) -> None:
        """Schedule the rank's next task for when its input arrives."""
        if not rank.tasks:
            return
        if (needed := rank.tasks[-1].needs) in self._arrival_times:
            self._call(max(self._now, self._arrival_times[needed]), self._compute, rank)
        else:
            self._waiting[needed] = rank

    def _compute(self, rank: Rank) -> None:
        self._busy += rank.count
        heappush(self._computing, (self._virtual_time + rank.tasks[-1].computing, next(self._tiebreakers), rank))

    def _pause(self, rank: Rank) -> None:
        self._busy -= rank.count
        self._call(self._now + rank.tasks[-1].pause, self._complete_task, rank)

    def _complete_task(self, rank: Rank) -> None:
        done = rank.tasks.pop()
        self._arrival_times[done.output] = self._now + done.transfer_seconds
        if (other := self._waiting.pop(done.output, None)) is not None:
            self._schedule_next(other)
        self._schedule_next(rank)

    def _call(self, when: float, act: Callable[[Rank], None], rank: Rank) -> None:
        heappush(self._events, (when, next(self._tiebreakers), act, rank))
