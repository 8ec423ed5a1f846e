"""Why did ranks fail, and may the job try again?

Pure: observations of the hosts in, a kind of failure and its reason out. That a rank lost a peer (`PeerLost`) is a
symptom and never the cause. This module must not plan.
"""

import re
from collections.abc import Container, Iterable
from dataclasses import dataclass
from datetime import timedelta
from typing import assert_never

from service.control.health.hang import WORDS, hanging, in_words
from service.control.spec.model import Backoff, JobSpec
from service.control.state.job import Generation, PastFailure, Snapshot
from service.control.state.observation import Dead, Reporting, Seen, Starting, Unknown
from workers.messages.reason import Reason
from workers.wire.reports import Exit, RankReport

DONE = ("finished", "stopped")
FROM_OUTSIDE = (
    "signal 9 and no end record",
    "signal 15 and no end record",
    WORDS["stopped"],
    WORDS["silent"],
    WORDS["idle"],
)
"""Ends of the texts of failures that may come from outside: even twice at one step they are not the program's fault."""
IN_SAVE = " in save of step "
"""In the text of a hang during a save, which waits for the storage and not for the program."""
UNHURRIED = Backoff(initial=5)
"""The backoff after a full memory: what fills it rarely goes within a second, and each try costs budget."""
RANK = re.compile(r"^rank \d+:? ")


@dataclass(frozen=True, slots=True)
class Cause:
    """Why a rank, and with it a generation, failed."""

    kind: str
    text: Reason
    step: int
    """The step in which it happened; -1 if that is not known."""
    traceback: str = ""
    is_final: bool = False
    """Whether another try would fail the same way."""


def find_causes(
    generation: Generation, members: Iterable[int], seen: Seen, holders: Container[int] | None = None
) -> dict[int, Cause]:
    """Return, by host, why members of a generation cannot go on; members that can are left out.

    `holders`: the hosts whose ranks hold the state, by default all members.
    """
    was_there = bool(generation.addresses)
    members, rank = tuple(members), generation.hosts.index
    causes = {number: _of_host(rank(number), number, seen, was_there) for number in members}
    found = {number: cause for number, cause in causes.items() if cause is not None}
    hung = hanging(generation, [number for number in members if number not in found], seen, holders or members)
    return found | {
        number: Cause("HANG", in_words(rank(number), stuck), stuck.step, stuck.stack) for number, stuck in hung.items()
    }


def gravest(found: Iterable[Cause], past: Iterable[PastFailure]) -> Cause:
    """Return the gravest cause, judged by the job's earlier failures."""
    order = ("USER", "STEP", "MUSTER", "STORAGE", "MEMORY", "PREEMPTED", "NODE_LOST", "HANG", "STARTUP", "RANK_CRASH")
    return _judged(min(found, key=lambda cause: order.index(cause.kind)), tuple(past))


def symptoms(generation: Generation, seen: Seen) -> Reason | None:
    """Return what parked ranks say about lost peers, or None."""
    texts = []
    for rank, number in enumerate(generation.hosts):
        match seen.host(number):
            case Reporting(report) if report.rank.lost is not None and report.rank.generation == generation.number:
                texts.append(Reason.of("lost_its_peers", rank=rank, why=Reason.heard(report.rank.lost.why)))
            case _:
                pass
    return Reason.all(texts) if texts else None


def _of_host(rank: int, number: int, seen: Seen, was_there: bool) -> Cause | None:
    match seen.host(number):
        case Reporting(report):
            return _of_rank(rank, report.rank, report.exit)
        case Dead(why, is_full=True):
            return Cause("MEMORY", Reason.of("node_full", rank=rank, why=Reason.heard(why)), -1)
        case Dead(why, node_lost, _):
            kind = "NODE_LOST" if node_lost else "RANK_CRASH"
            return Cause(kind, Reason.of("host_gone", rank=rank, why=Reason.heard(why)), -1)
        case Unknown() if was_there and number in seen.displaced:
            # Ray still lists nodes that it lost. A node it does not list belongs to a cluster that was taken down.
            return Cause("PREEMPTED", Reason.of("cluster_down", rank=rank), -1)
        case Unknown() if was_there:
            return Cause("NODE_LOST", Reason.of("host_unknown", rank=rank), -1)
        case Unknown() | Starting():
            return None
        case _ as never:
            assert_never(never)


def _of_rank(rank: int, report: RankReport, end: Exit | None) -> Cause | None:
    failure = report.failure
    if failure is not None:
        kind = {"user": "USER", "step": "STEP", "storage": "STORAGE"}.get(failure.kind, "MUSTER")
        is_final = kind in ("USER", "MUSTER")
        text = Reason.of("of_rank", rank=rank, why=Reason.heard(failure.summary))
        return Cause(kind, text, failure.step, failure.traceback, is_final)
    if end is None or report.state in DONE:
        return None
    how = Reason.of("by_code", number=end.code or 0)
    if end.signal is not None:
        how = Reason.of("by_signal", number=end.signal)
    if end.out_of_memory:
        return Cause("MEMORY", Reason.of("out_of_memory", rank=rank, how=how), report.applied, end.tail)
    return Cause("RANK_CRASH", Reason.of("crashed", rank=rank, how=how), report.applied, end.tail)


def _judged(cause: Cause, past: tuple[PastFailure, ...]) -> Cause:
    """Return the cause as the job's history shows it: the same failure twice at one step is the program's fault."""
    again = [item for item in past if item.step == cause.step and cause.step >= 0]
    is_same = any(RANK.sub("", item.cause) == RANK.sub("", cause.text) for item in again)
    if cause.kind == "STEP":
        return Cause("USER", cause.text, cause.step, cause.traceback, is_final=is_same)
    if cause.kind in ("MUSTER", "STORAGE"):
        return Cause("STARTUP", cause.text, cause.step, cause.traceback, cause.is_final)
    may_be_outside = cause.text.endswith(FROM_OUTSIDE) or IN_SAVE in cause.text
    if cause.kind in ("RANK_CRASH", "HANG") and is_same and not may_be_outside:
        text = Reason.of("second_time", why=cause.text, step=cause.step)
        return Cause("USER", text, cause.step, cause.traceback, True)
    return cause


def within_budget(spec: JobSpec, kind: str, past: Iterable[PastFailure]) -> bool:
    """Say whether one more failure of this kind, on top of the past ones, is allowed."""
    budget = spec.budget(kind)
    return budget is None or sum(item.kind == kind for item in past) + 1 <= budget


def is_last(snapshot: Snapshot, cause: Cause) -> bool:
    """Say whether the job must not try again after this failure. Failures of a fire drill cost no budget."""
    allowed = snapshot.is_struck or within_budget(snapshot.job.spec, cause.kind, snapshot.past)
    return cause.is_final or not allowed


def delay(spec: JobSpec, kind: str, past: Iterable[PastFailure], more: int = 0) -> timedelta:
    """Return how long to wait before the next generation or newcomer starts.

    `more`: failures to count besides those in `past`, since they ended no generation.
    """
    backoff = spec.backoff.get(kind, UNHURRIED if kind == "MEMORY" else Backoff())  # type: ignore[call-overload]
    earlier = sum(item.kind == kind for item in past) + more
    # A float with a bounded exponent: a failure without a budget may happen thousands of times.
    return timedelta(seconds=min(backoff.most, backoff.initial * 2.0 ** min(earlier, 64)))


def budget_in_words(snapshot: Snapshot, kind: str) -> Reason:
    """Return how many failures of the kind there were, and how many are allowed."""
    budget = snapshot.job.spec.budget(kind)
    count = sum(item.kind == kind for item in snapshot.past) + 1
    if budget is None:
        return Reason.of("no_budget", count=count, outcome=kind)
    return Reason.of("budget", count=count, budget=budget, outcome=kind)
