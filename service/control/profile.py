"""State machine of a `muster profile` request: when to ask a rank for a trace, and when the request has ended."""

from dataclasses import dataclass
from datetime import datetime

from service.control.state.job import Phase, Snapshot
from service.control.state.membership import get_host_report
from service.control.state.observation import Seen
from workers.common.messages.reason import NOTHING, Reason
from workers.common.wire.features import Feature
from workers.common.wire.protocol import ProfileCommand

MAX_STEPS = 100


@dataclass(frozen=True, slots=True)
class Profile:
    """A request to trace a job's next steps."""

    id: int
    job: str
    steps: int
    created: datetime
    ended: datetime | None = None
    said: Reason = NOTHING
    """Why the trace is incomplete; empty if it is complete."""


@dataclass(frozen=True, slots=True)
class StartProfile:
    """Send the profiling command to one rank, which forwards it to the others."""

    host: int
    command: ProfileCommand


@dataclass(frozen=True, slots=True)
class EndProfile:
    """Profiling has ended. `reason` explains an incomplete trace."""

    reason: Reason = NOTHING


def next_profile_action(
    profile: Profile, snapshot: Snapshot, seen: Seen, term: int
) -> StartProfile | EndProfile | None:
    """Return the next action for a profiling request, or None to wait."""
    job = snapshot.job
    generation = snapshot.generation
    if job.phase in (Phase.LAUNCHING, Phase.DRAINING):  # draining ranks may still deliver their traces
        return None
    if generation is None or job.phase is Phase.WAITING:
        return EndProfile(Reason.of("profile_stopped"))
    members = [report for number in generation.hosts if (report := get_host_report(seen, number)) is not None]
    capable = [report for report in members if Feature.PROFILING in report.features]
    if members and not capable:
        return EndProfile(Reason.of("profile_old", job=job.id))
    pending = [report for report in capable if report.rank.profiled < profile.id]
    if capable and not pending:
        return EndProfile()
    if len(pending) < len(capable) or not capable:
        return None
    return StartProfile(pending[0].host, ProfileCommand(snapshot.last, term, profile.id, profile.steps))
