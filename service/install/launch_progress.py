"""A record of each allocation's progress, from which `muster launch` decides whether to ask for another one."""

import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from service.control.state.continuation import Continuation, Source
from service.settings import write_private
from workers.common.messages.reason import NOTHING, Reason

FILE = "progress.json"
MAX_IDLE_ALLOCATIONS = 3
"""After this many consecutive allocations without progress, preemption is no longer the likely cause."""
RERUN_GAIN = 2
"""A rerun that gets this many times as far as any before may have reached the script's first own checkpoint."""


@dataclass(frozen=True, slots=True)
class Progress:
    """How far a job had come when an allocation last began or ended."""

    job: str = ""
    step: int = 0
    """The step from which it continues, or 0 if that is unknown."""
    reached_step: int = 0
    idle_allocations: int = 0
    """The consecutive allocations that have kept no progress, including one that has not ended."""
    is_released: bool = False
    """Whether the latest allocation has stopped all of its processes. Otherwise it was killed, or is suspended."""


def load_progress(home: Path) -> Progress:
    """Return the stored record, or an empty one if it is missing or damaged."""
    try:
        return Progress(**json.loads((home / FILE).read_text()))
    except (FileNotFoundError, ValueError, TypeError):
        return Progress()


def save_progress(home: Path, progress: Progress) -> None:
    """Store the record."""
    write_private(home / FILE, json.dumps(asdict(progress), indent=2))


def update_progress(before: Progress, job: str, now: Continuation) -> Progress:
    """Return the record for a job's current continuation."""
    is_reset = _has_advanced(before, now) if before.job == job else bool(before.job)
    idle = 0 if is_reset else before.idle_allocations
    return replace(before, job=job, step=now.step or 0, reached_step=now.reached_step, idle_allocations=idle)


def _has_advanced(before: Progress, now: Continuation) -> bool:
    if now.source in (Source.SCRIPT, Source.OUTPUT):
        return now.reached_step > before.reached_step
    if now.is_rerun:
        return now.reached_step > RERUN_GAIN * before.reached_step
    return (now.step or 0) > before.step


def explain_futility(idle: int, continuation: Continuation, *, is_time_limit: bool) -> Reason:
    """Return why another allocation would get no further after `idle` without progress, or an empty message."""
    if not idle:
        return NOTHING
    starts_over = continuation.keeps_progress is False
    if continuation.is_rerun and starts_over and continuation.reached_step:
        return Reason.of("launch_futile_rerun")
    # A job that has kept progress before may have lost this allocation to an outage.
    if idle < MAX_IDLE_ALLOCATIONS and not (is_time_limit and (starts_over or idle > 1)):
        return NOTHING
    if continuation.is_rerun and not continuation.reached_step:
        return Reason.of("launch_futile_no_steps", count=idle)
    return Reason.of("launch_futile_idle", count=idle)
