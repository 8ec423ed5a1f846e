"""Goodput accounting: stalls, redone steps, faults, rescales and throughput from a job's generations."""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import pairwise

from service.control.lifecycle.ending import PAUSED, SUSPENDED
from service.control.state.idle_time import Moment, get_end, get_time, sum_stalled_seconds
from service.control.state.job import Generation, GenerationSpeed
from workers.common.messages.codes import Code
from workers.common.messages.reason import kinds_in
from workers.common.spec.model import FAILURES

STALL = ("detect", "decide", "form", "copy")
"""The regroup phases during which training stalls, in order, as measured by the surviving ranks."""
JOINING = ("start", "import", "build", "probe")
"""The startup phases of a joining rank, during which the other ranks keep training."""
EVICTION_CODES = frozenset({Code.LEAVES, Code.ONLY_RANK_LEAVES, Code.NO_SUCCESSOR, Code.PLACES_GO})
"""Message codes of generations that end because of an eviction."""
SHUTDOWN_SPREAD = timedelta(seconds=60)
"""Evictions this long before a shutdown belong to it, because a batch system signals its nodes one after another."""
MIN_STEPS_MEASURED = 5
"""Minimum number of steps for measuring a generation's throughput."""


@dataclass(frozen=True, slots=True)
class GoodputSummary:
    """Goodput and fault statistics of a job."""

    goodput: float | None
    """Fraction of the time since the first step that was spent on new steps that count.

    Skipped and rolled back steps do not count. The time excludes pauses, suspensions, and the time from a shutdown
    of the service to the next step, such as the wait in a batch queue.
    """
    stalled: float
    """Total stall time in seconds."""
    steps_redone: int
    faults: int = 0
    """Number of rank failures and evictions from which the job recovered. An orderly shutdown is neither."""
    rescales: int = 0
    """Number of rank count changes that no fault caused."""


def summarize_goodput(generations: Iterable[Generation], until: datetime, kept_share: float = 1.0) -> GoodputSummary:
    """Summarize a job's generations, given in order, up to `until`. `kept_share` is from `compute_kept_share`."""
    generations = tuple(generations)
    lived = [item for item in generations if item.live_at is not None]
    if not lived or lived[0].live_at is None:
        return GoodputSummary(None, 0.0, 0)
    last = lived[-1]
    shutdowns = _list_shutdowns(generations)
    stalled = sum(sum_stalled_seconds(item, until) for item in lived)
    redone = 0
    redone_seconds = 0.0
    excluded = 0.0
    for before, after in pairwise(lived):
        lost, offline = _split_gap(before, after, shutdowns)
        stalled += lost
        excluded += offline
        repeated = (before.ended_step or 0) - (after.from_step or 0)
        if repeated > 0:
            speed = _measure_generation(after)
            redone += repeated
            if speed.steps > 0:
                redone_seconds += repeated * (speed.seconds / speed.steps)
    end = until
    if last.outcome in ("FINISHED", PAUSED, SUSPENDED):
        end = get_end(last, until)
    elif (shutdown := _find_shutdown(shutdowns, last, until)) is not None:
        end = shutdown
    # A generation that lost members stalls until the next one is live, which can take a long time.
    planned = [item.planned_at for item in generations if item.number > last.number and last.outcome]
    if (stalled_since := last.parked_at or last.ended_at or min(planned, default=None)) is not None:
        stalled += _subtract_stall(last, until, stalled_since, end)
    elapsed = (end - lived[0].live_at).total_seconds() - excluded
    goodput = None if elapsed <= 0 else kept_share * min(1.0, max(0.0, 1 - (stalled + redone_seconds) / elapsed))
    faults, rescaled_at = find_disruptions(generations)
    return GoodputSummary(goodput, stalled, redone, faults, len(rescaled_at))


def compute_kept_share(generations: Iterable[Generation], step: int, discarded: Iterable[range]) -> float:
    """Return the share of a job's own steps that no anomaly has discarded. The ranges of steps may overlap."""
    start = next((item.from_step or 0 for item in generations if item.live_at is not None), step)
    count = 0
    counted_until = start + 1
    for steps in sorted(discarded, key=lambda each: each.start):
        count += len(range(max(steps.start, counted_until), min(steps.stop, step + 1)))
        counted_until = max(counted_until, steps.stop)
    return 1 - count / (step - start) if count else 1.0


def find_disruptions(generations: Iterable[Generation]) -> tuple[int, tuple[datetime, ...]]:
    """Return the number of recovered faults, and the time of each rescale. Replacing a lost rank is not a rescale."""
    generations = tuple(generations)
    shutdowns = _list_shutdowns(generations)
    before: Generation | None = None
    faults = 0
    rescaled_at: list[datetime] = []
    size = 0
    failure_causes: set[str] = set()
    is_counted = False  # the restart after a closing generation repeats that generation's reason
    for item in generations:
        if item.live_at is not None:
            follows_fault = bool(failure_causes) or bool(EVICTION_CODES & kinds_in(item.why))
            if failure_causes:
                faults += len(failure_causes)
            elif follows_fault and not is_counted:  # an eviction
                faults += before is None or not _find_shutdown(shutdowns, before, item.planned_at + SHUTDOWN_SPREAD)
            before = item
            is_counted = follows_fault and item.is_closing
            if not follows_fault:
                if size not in (0, len(item.hosts)):
                    rescaled_at.append(item.live_at)
                size = len(item.hosts)
            failure_causes = set()
        if item.outcome in FAILURES:  # one fault may end two generations: the live one, and the planned one after it
            failure_causes.add(item.cause)
    return faults, tuple(rescaled_at)


def measure_throughput(generations: Iterable[Generation], step: int, until: datetime) -> float | None:
    """Return the steps per second of the latest generation with enough steps, or None."""
    for item in reversed(tuple(generations)):
        if item.live_at is None or item.from_step is None:
            continue
        end = get_end(item, item.parked_at or until)
        steps = (step if item.ended_step is None else item.ended_step) - item.from_step
        seconds = (end - item.live_at).total_seconds() - sum_stalled_seconds(item, end)
        if steps >= MIN_STEPS_MEASURED and seconds > 0:
            return steps / seconds
    return None


def measure_generations(generations: Iterable[Generation]) -> tuple[GenerationSpeed, ...]:
    """Return the throughput of each generation that has trained."""
    return tuple(_measure_generation(item) for item in generations if item.live_at is not None)


def _measure_generation(item: Generation) -> GenerationSpeed:
    assert item.live_at is not None, "it trained"
    steps = 0
    seconds = 0.0
    if item.ended_at is not None:
        end = get_end(item, item.ended_at)
        seconds = max(0.0, (end - item.live_at).total_seconds() - sum_stalled_seconds(item, end))
        steps = (item.ended_step or 0) - (item.from_step or 0) if seconds else 0
    stall = _sum_seconds(item, STALL) if item.is_in_place else 0.0
    start = _sum_seconds(item, JOINING)
    return GenerationSpeed(len(item.hosts), steps, seconds, stall, start, item.layout, frozenset(item.seconds))


def _sum_seconds(generation: Generation, phases: Iterable[str]) -> float:
    return sum(float(generation.seconds.get(name, 0.0)) for name in phases)


def _list_shutdowns(generations: Iterable[Generation]) -> list[datetime]:
    """Return the times at which the job's service stopped, in order. A generation may go live during a shutdown."""
    times = ((get_time(item, Moment.SHUTDOWN), item.live_at) for item in generations)
    return sorted(max(time, live_at or time) for time, live_at in times if time is not None)


def _find_shutdown(shutdowns: Sequence[datetime], generation: Generation, until: datetime) -> datetime | None:
    """Return the first shutdown between a generation's first step and `until`, or None."""
    assert generation.live_at is not None, "it trained"
    index = bisect_left(shutdowns, generation.live_at)
    return shutdowns[index] if index < len(shutdowns) and shutdowns[index] <= until else None


def _split_gap(before: Generation, after: Generation, shutdowns: Sequence[datetime]) -> tuple[float, float]:
    """Split the time without a step between two generations that trained into lost seconds and excluded ones."""
    resumed = after.live_at
    assert resumed is not None, "it trained"
    if before.outcome in (PAUSED, SUSPENDED):
        return 0.0, max(0.0, (resumed - get_end(before, resumed)).total_seconds())
    since = before.ended_at or resumed
    if after.is_in_place:
        since = resumed - timedelta(seconds=_sum_seconds(after, STALL))
    since = min(since, before.parked_at or since)
    end = _find_shutdown(shutdowns, before, resumed) or resumed
    return _subtract_stall(before, resumed, since, end), (resumed - end).total_seconds()


def _subtract_stall(generation: Generation, until: datetime, begin: datetime, end: datetime) -> float:
    """Return the seconds from `begin` to `end` that the generation's own stalls do not include already."""
    stall_end = get_time(generation, Moment.RECOVERY) or begin
    if get_time(generation, Moment.STALL) is not None:
        stall_end = get_end(generation, until)
    overlap = min(max(0.0, (stall_end - begin).total_seconds()), sum_stalled_seconds(generation, until))
    return max(0.0, (end - begin).total_seconds() - overlap)
