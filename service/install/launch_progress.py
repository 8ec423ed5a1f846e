"""A record of each allocation's progress, from which `muster launch` decides whether to ask for another one."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from service.control.state.continuation import UNHOOKED_CODES, Continuation, Source
from service.settings import write_private
from workers.common.messages.reason import NOTHING, Reason, kinds_in

FILE = "progress.json"
MAX_IDLE_ALLOCATIONS = 3
"""After this many consecutive allocations without progress, preemption is no longer the likely cause."""
RERUN_GAIN = 2
"""A rerun that gets this many times as far as any before may have reached the script's first own checkpoint."""


@dataclass(frozen=True, slots=True)
class LaunchProgress:
    """How far a job had come when an allocation last began or ended."""

    job: str = ""
    step: int = 0
    """The step from which it continues, or 0 if that is unknown."""
    reached_step: int = 0
    idle_allocations: int = 0
    """The consecutive allocations that have kept no progress, including one that has not ended."""
    is_released: bool = False
    """Whether the latest allocation has stopped all of its processes. Otherwise it was killed, or is suspended."""
    last_run: int = 0
    """The latest generation that has trained or, if Muster has seen none of the job's steps, that has started."""


def load_progress(home: Path) -> LaunchProgress:
    """Return the stored record, or an empty one if it is missing or damaged."""
    try:
        return LaunchProgress(**json.loads((home / FILE).read_text()))
    except (FileNotFoundError, ValueError, TypeError):
        return LaunchProgress()


def save_progress(home: Path, progress: LaunchProgress) -> None:
    """Store the record."""
    write_private(home / FILE, json.dumps(asdict(progress), indent=2))


def update_progress(
    before: LaunchProgress, job: str, now: Continuation, last_run: int, *, is_opaque: bool
) -> LaunchProgress:
    """Return the record for a job's current continuation.

    `is_opaque` means that the job has `resume: script`, and that Muster has seen none of its steps.
    """
    if before.job != job:
        is_reset = bool(before.job)
    elif now.source is Source.SCRIPT:  # its steps may count from 0 in every run
        is_reset = last_run > before.last_run and bool(now.keeps_progress)
    else:
        is_reset = last_run > before.last_run if is_opaque else _has_advanced(before, now)
    idle = 0 if is_reset else before.idle_allocations
    return LaunchProgress(job, now.step or 0, now.reached_step, idle, before.is_released, last_run)


def _has_advanced(before: LaunchProgress, now: Continuation) -> bool:
    if now.source is Source.OUTPUT:
        return now.reached_step > before.reached_step
    if now.is_rerun:
        return now.reached_step > RERUN_GAIN * before.reached_step
    return (now.step or 0) > before.step


def explain_futility(idle: int, continuation: Continuation, *, is_time_limit: bool) -> Reason:
    """Return why another allocation would get no further after `idle` without progress, or an empty message."""
    starts_over = continuation.keeps_progress is False
    is_from_beginning = continuation.source is Source.BEGINNING
    if is_from_beginning and continuation.is_rerun and starts_over and continuation.reached_step:
        # Only a restart shows whether a custom loop resumes from files that Muster does not take for checkpoints.
        is_certain = is_time_limit and kinds_in(continuation.why).isdisjoint(UNHOOKED_CODES)
        return Reason.of("launch_futile_rerun") if idle or is_certain else NOTHING
    # A job that has kept progress before may have lost this allocation to an outage.
    if not idle or (idle < MAX_IDLE_ALLOCATIONS and not (is_time_limit and (starts_over or idle > 1))):
        return NOTHING
    if is_from_beginning and continuation.is_script and not continuation.reached_step:
        return Reason.of("launch_futile_no_steps", count=idle)
    return Reason.of("launch_futile_idle", count=idle)
