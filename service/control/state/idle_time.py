"""A generation's stalls and the shutdown of its service, as entries of `Generation.seconds`.

A point in time is stored as the seconds since the generation was planned.
"""

from dataclasses import replace
from datetime import datetime, timedelta
from enum import StrEnum

from service.control.state.job import Generation

STALLED_SECONDS = "stalled"
"""The total duration of the stalls from which the generation has recovered."""


class Moment(StrEnum):
    """A point in a generation's life."""

    STALL = "stall_after"
    """The start of the current stall, or of the one in which the generation ended."""
    STACKS = "stacks_after"
    """When the stack traces of that stall were recorded."""
    RECOVERY = "recovery_after"
    """The end of the previous stall."""
    SHUTDOWN = "shutdown_after"
    """When the service stopped, as at the end of a batch allocation."""


def get_time(generation: Generation, moment: Moment) -> datetime | None:
    """Return the time of a moment, or None if the generation has not had it."""
    offset = generation.seconds.get(moment)
    return None if offset is None else generation.planned_at + timedelta(seconds=offset)


def set_time(generation: Generation, moment: Moment, time: datetime) -> Generation:
    """Return the generation with the time of a moment."""
    offset = (time - generation.planned_at).total_seconds()
    return replace(generation, seconds=generation.seconds | {moment.value: offset})


def end_stall(generation: Generation, now: datetime) -> Generation:
    """Return the generation with its current stall added to the total."""
    kept = {name: value for name, value in generation.seconds.items() if name not in (Moment.STALL, Moment.STACKS)}
    total = sum_stalled_seconds(generation, now)
    return set_time(replace(generation, seconds=kept | {STALLED_SECONDS: total}), Moment.RECOVERY, now)


def is_stalled(generation: Generation) -> bool:
    """Return whether the generation is in a stall."""
    return generation.ended_at is None and Moment.STALL in generation.seconds


def get_end(generation: Generation, until: datetime) -> datetime:
    """Return when the generation ended, or `until`. Only the next controller ends one whose service was killed."""
    end = generation.ended_at or until
    return max(min(end, get_time(generation, Moment.SHUTDOWN) or end), generation.live_at or generation.planned_at)


def sum_stalled_seconds(generation: Generation, until: datetime) -> float:
    """Return for how long the generation has stalled."""
    since = get_time(generation, Moment.STALL)
    current = 0.0 if since is None else max(0.0, (get_end(generation, until) - since).total_seconds())
    return float(generation.seconds.get(STALLED_SECONDS, 0.0)) + current
