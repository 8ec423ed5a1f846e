"""Does a rank make progress?

Pure: what a host sees of its rank's process, and the activity that the rank announced, in; a suspicion out. A rank that
waits for its peers is not at fault: it is evidence against them. It must neither look at a process nor kill one.
"""

from dataclasses import dataclass

from workers.wire.activity import Activity
from workers.wire.reports import Stuck

STOPPED_SECONDS = 1.0
"""A process must be stopped by a signal for this long: a shell may stop one for a moment."""
MAX_LOOK_GAP_SECONDS = 3.0
"""After a longer gap between two looks all begins anew: the whole node may have stood still."""
CERTAIN_FROM = 60.0
"""A suspicion is certain after this many times the limit: it then counts even if most ranks stand still, or for a rank
without peers.
"""
MIN_CPU_SECONDS = 0.05
"""So much CPU time is a sign of life; threads that only watch a clock use less in minutes."""
MAX_USUAL_STEPS = 20.0
"""A part of a step may take this many times as long as a usual step."""
IDLE_SHARES = {
    Activity.FETCH: 0.5, Activity.COMPUTE: 1 / 6, Activity.APPLY: 1 / 6, Activity.COMPILE: 2.0, Activity.EVALUATE: 2.0,
    Activity.SAVE: 10.0,
}  # fmt: skip
"""How long a rank may use no CPU time in an activity, as a share of `limits.step`: a dataset may wait for a server."""
BUSY_SHARES = {
    Activity.FETCH: 1.0, Activity.COMPUTE: 1.0, Activity.APPLY: 1.0, Activity.COMPILE: 60.0, Activity.EVALUATE: 60.0,
    Activity.SAVE: 10.0,
}  # fmt: skip
"""The same while it uses CPU time: an endless loop looks like a long computation, and a save waits for its thread."""
WAITING_SHARE = 1 / 6
"""The same while it waits for its peers: after that its wait is evidence against them."""


@dataclass(frozen=True, slots=True)
class Look:
    """One look at a rank."""

    at: float
    state: str
    """The process's state, as /proc names it."""
    cpu: float
    """The CPU seconds of its process tree so far."""
    phase: Activity
    step: int


@dataclass(frozen=True, slots=True)
class Standing:
    """What the looks at a rank show together."""

    last: Look
    """The newest look."""
    entered: float
    """Since when it has been in its activity."""
    lived: Look
    """The newest look at which it showed a sign of life."""
    stopped: float | None
    """Since when a signal has stopped it; None: it runs."""


def follow(before: Standing | None, look: Look) -> Standing:
    """Add a look to what the earlier ones show."""
    stopped = look.at if look.state == "T" else None
    if before is None or look.at - before.last.at > MAX_LOOK_GAP_SECONDS:
        return Standing(look, look.at, look, stopped)
    if stopped is not None and before.stopped is not None:
        stopped = before.stopped
    has_moved = (look.phase, look.step) != (before.last.phase, before.last.step)
    # State R: it runs, or waits for a core. State D: it waits for a disk, which is not its fault.
    is_alive = has_moved or look.state in "RD" or look.cpu - before.lived.cpu >= MIN_CPU_SECONDS
    entered = look.at if has_moved or look.state == "D" else before.entered
    return Standing(look, entered, look if is_alive else before.lived, stopped)


def suspect(standing: Standing, usual: float, patience: float) -> Stuck | None:
    """Return what seems wrong with a rank, or None.

    `usual`: the seconds of a step, 0 if that is not known yet. `patience`: the spec's `limits.step`.
    """
    now, phase, step = standing.last.at, standing.last.phase, standing.last.step

    def since(how: str, begin: float, limit: float) -> Stuck | None:
        lasts = now - begin
        return Stuck(how, phase.name.lower(), step, lasts, lasts >= CERTAIN_FROM * limit) if lasts >= limit else None

    if standing.stopped is not None:
        return since("stopped", standing.stopped, STOPPED_SECONDS)
    # Before the first steps it is not known how long one takes.
    least = MAX_USUAL_STEPS * usual if usual else IDLE_SHARES[Activity.COMPILE] * patience
    if phase in (Activity.SEND, Activity.GATHER):
        return since("waiting", standing.entered, max(WAITING_SHARE * patience, least))
    if phase not in IDLE_SHARES:
        return None
    return since("idle", standing.lived.at, max(IDLE_SHARES[phase] * patience, least)) or since(
        "busy", standing.entered, max(BUSY_SHARES[phase] * patience, least)
    )
