"""Status messages that name the jobs holding the capacity a job waits for, and the commands that release it."""

from collections.abc import Iterable
from dataclasses import dataclass

from service.control.scheduling.shortage import SMALL_CLUSTER_CODES
from service.control.state.teams import DEFAULT_TEAM
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, in_ranks, kind_of, kinds_in

MAX_JOBS_NAMED = 3
"""Maximum number of jobs named, in descending order of rank count."""
BOUND_CODES = SMALL_CLUSTER_CODES | {Code.HELD_BY_LIMIT, Code.EXCEEDS_MAX_WORKERS}
"""Codes that say that a job needs a larger cluster or limit."""


@dataclass(frozen=True, slots=True)
class Holder:
    """A job with allocated capacity."""

    job: str
    name: str
    ranks: int
    pinned: int | None
    """The number of ranks that `muster scale` set, None for `auto`."""
    initial: int
    min_ranks: int
    team: str = DEFAULT_TEAM


def waits_for_capacity(reason: Reason) -> bool:
    """Return whether a job waits for capacity held by other jobs, rather than for a larger cluster or limit."""
    is_bounded = BOUND_CODES & kinds_in(reason)
    return kind_of(reason) in (Code.NEEDS, Code.MISSING) and not is_bounded


def held_by(reason: Reason, job: str, holders: Iterable[Holder], team: str = DEFAULT_TEAM) -> Reason:
    """Extend a waiting job's reason with the jobs that hold the capacity. Only those of its own team are named."""
    others = sorted((item for item in holders if item.job != job), key=lambda item: (-item.ranks, item.job))
    if not others:
        return reason
    visible = [item for item in others if item.team == team]
    descriptions: list[Reason] = [_describe_holder(item) for item in visible[:MAX_JOBS_NAMED]]
    if len(visible) > MAX_JOBS_NAMED:
        descriptions.append(Reason.of("more_hold", count=len(visible) - MAX_JOBS_NAMED))
    if hidden := sum(item.ranks for item in others if item.team != team):
        descriptions.append(Reason.of("other_teams_hold", ranks=in_ranks(hidden)))
    return Reason.of(Code.HELD, why=reason, holders=descriptions)


def _describe_holder(item: Holder) -> Reason:
    ranks = in_ranks(item.ranks)
    holds = Reason.of("holds" if item.pinned is None else "holds_pinned", name=item.name, job=item.job, ranks=ranks)
    if item.pinned is not None and item.ranks > item.initial:
        return Reason.of("gives_back", holds=holds, job=item.job, to="auto", ranks=in_ranks(item.ranks - item.initial))
    if item.ranks > item.min_ranks:
        releasable = in_ranks(item.ranks - item.min_ranks)
        return Reason.of("gives_back", holds=holds, job=item.job, to=str(item.min_ranks), ranks=releasable)
    return Reason.of("pause_frees", holds=holds, job=item.job)
