"""Failure classification; retries.py decides whether and when the job retries.

Pure functions of host observations and message codes. A lost peer (`PeerLost`) is a symptom, never the root cause.
"""

from collections.abc import Container, Iterable
from dataclasses import dataclass, replace
from typing import assert_never

from service.control.health.hang import describe_hang, find_hung_ranks
from service.control.health.reported import AuditedHosts, read_audited_hosts
from service.control.state.job import Generation, PastFailure
from service.control.state.membership import quote_losses
from service.control.state.observation import Dead, Reporting, Seen, Starting, Unknown
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, identify, kind_of, kinds_in
from workers.common.wire.reports import Exit, Failure, RankReport, Stuck

DONE = ("finished", "stopped")
REPORTED_KINDS = {"user": "USER", "step": "STEP", "storage": "STORAGE", "rendezvous": "RENDEZVOUS"}
STRANDED = "STRANDED"
"""A rank exited because another's failure interrupted its HCCL transfer. Its node is healthy, so it counts as lost."""
ATTRIBUTED_KINDS = {
    Code.HCCL_DEVICE_UNUSABLE: STRANDED,
    Code.FAILED_ON_DISK: "DISK",
    Code.DEVICE_OUT_OF_MEMORY: "MEMORY",
    Code.DEVICE_ERROR: "RANK_CRASH",
}
"""By message code. Like a segmentation fault, a device's error may come from the node or from the program."""
MISCONFIGURATIONS = frozenset(
    {
        Code.KERNEL_TARGET_UNSUPPORTED,
        Code.KERNEL_VERSION_UNKNOWN,
        Code.KERNELS_NOT_BUILT,
        Code.KERNELS_NOT_LOADED,
        Code.OPEN_FILE_LIMIT,
    }
)
"""The message codes of faults in a node's installation or settings. A retry on that node would fail the same way."""
CORRUPTION = "CORRUPTION"
"""A failed audit. Its step is the last trusted one, and no rank's state may be used any more."""
NO_HOSTS = AuditedHosts()
EXTERNAL_SIGNALS = (9, 15)
EXTERNAL_HANGS = ("stopped", "silent", "idle")


@dataclass(frozen=True, slots=True)
class Cause:
    """The root cause of a rank's failure."""

    kind: str
    text: Reason
    step: int
    """The step in which it happened; -1 if that is not known."""
    traceback: str = ""
    is_final: bool = False
    """Whether a retry would fail the same way."""
    audited: AuditedHosts = NO_HOSTS
    may_be_external: bool = False
    """Whether a crash or hang may have an external cause, even if it repeats at the same step."""
    is_excused: bool = False
    """Whether it counts against no retry budget."""


def excuse(cause: Cause, code: Code = Code.NODE_FAULT) -> Cause:
    """Return a failure as one that a node explains."""
    return replace(cause, text=Reason.of(code, why=cause.text), is_final=False, is_excused=True)


def was_excused(stored: str) -> bool:
    """Return `Cause.is_excused` for the stored cause of a generation."""
    return kind_of(stored) in (Code.NODE_FAULT, Code.NODE_RETESTED)


def find_causes(
    generation: Generation,
    members: Iterable[int],
    seen: Seen,
    holders: Container[int] | None = None,
    *,
    can_retry_hang: bool = True,
) -> dict[int, Cause]:
    """Return the failure cause of each failed member, by host.

    `holders`: the hosts whose ranks hold the state, by default all members.
    """
    was_ready = bool(generation.addresses)
    members = tuple(members)
    rank = generation.hosts.index
    causes = {number: _diagnose_host(rank(number), number, seen, was_ready) for number in members}
    failures = {number: cause for number, cause in causes.items() if cause is not None}
    alive = [number for number in members if number not in failures]
    hung = find_hung_ranks(generation, alive, seen, holders or members, can_retry=can_retry_hang)
    return failures | {number: diagnose_hang(rank(number), stuck) for number, stuck in hung.items()}


def diagnose_hang(rank: int, stuck: Stuck) -> Cause:
    """Return the cause for a hung rank. One that saves may be waiting for the storage."""
    may_be_external = stuck.how in EXTERNAL_HANGS or stuck.phase == "save"
    return Cause("HANG", describe_hang(rank, stuck), stuck.step, stuck.stack, may_be_external=may_be_external)


def select_most_severe(causes: Iterable[Cause], past: Iterable[PastFailure]) -> Cause:
    """Return the most severe cause, reclassified by the job's failure history."""
    order = (
        CORRUPTION,
        "DISK",
        "USER",
        "STEP",
        "MUSTER",
        "STORAGE",
        "RENDEZVOUS",
        "MEMORY",
        "PREEMPTED",
        "NODE_LOST",
        "HANG",
        "STARTUP",
        "RANK_CRASH",
        STRANDED,
    )
    worst = min(causes, key=lambda cause: (order.index(cause.kind), -cause.step if cause.kind == CORRUPTION else 0))
    return _classify_repeat(worst, tuple(past))


def describe_peer_losses(generation: Generation, seen: Seen) -> Reason | None:
    """Return the peer losses that parked ranks report, or None."""
    texts = {}
    for rank, number in enumerate(generation.hosts):
        report = seen.report(number)
        if report is not None and report.rank.lost is not None and report.rank.generation == generation.number:
            texts[rank] = report.rank.lost.why
    return quote_losses("lost_its_peers", texts) if texts else None


def _diagnose_host(rank: int, number: int, seen: Seen, was_ready: bool) -> Cause | None:
    match seen.host(number):
        case Reporting(report):
            return _diagnose_rank(rank, report.rank, report.exit)
        case Unknown() | Dead() if number in seen.displaced:
            # Ray still lists nodes that it lost. A node it does not list belongs to a cluster that was taken down.
            return Cause("PREEMPTED", Reason.of("cluster_down", rank=rank), -1)
        case Dead(why, is_full=True):
            return Cause("MEMORY", Reason.of("node_full", rank=rank, why=Reason.recognize(why)), -1)
        case Dead(why, node_lost, _):
            kind = "NODE_LOST" if node_lost else "RANK_CRASH"
            return Cause(kind, Reason.of("host_gone", rank=rank, why=Reason.recognize(why)), -1, may_be_external=True)
        case Unknown() if was_ready:
            return Cause("NODE_LOST", Reason.of("host_unknown", rank=rank), -1)
        case Unknown() | Starting():
            return None
        case _ as never:
            assert_never(never)


def _diagnose_rank(rank: int, report: RankReport, end: Exit | None) -> Cause | None:
    failure = report.failure
    if failure is not None and failure.kind == "corruption":  # all ranks report it, so it names the faulty ones
        return Cause(CORRUPTION, Reason.recognize(failure.summary), failure.step, audited=read_audited_hosts(failure))
    if failure is not None:
        kind = _classify_report(failure)
        cannot_fit = kind == "MEMORY" and failure.kind == "user"  # it happened before the first step
        is_misconfigured = bool(MISCONFIGURATIONS & kinds_in(failure.summary))
        is_final = kind in ("USER", "MUSTER") or cannot_fit or is_misconfigured
        text = Reason.of("of_rank", rank=rank, why=Reason.recognize(failure.summary))
        return Cause(kind, text, failure.step, failure.traceback, is_final)
    if end is None or report.state in DONE:
        return None
    how = Reason.of("by_code", number=end.code or 0)
    if end.signal is not None:
        how = Reason.of("by_signal", number=end.signal)
    if end.out_of_memory:
        return Cause("MEMORY", Reason.of("out_of_memory", rank=rank, how=how), report.applied, end.tail)
    text = Reason.of("crashed", rank=rank, how=how)
    return Cause("RANK_CRASH", text, report.applied, end.tail, may_be_external=end.signal in EXTERNAL_SIGNALS)


def _classify_report(failure: Failure) -> str:
    """Return the kind of a reported failure. A disk or a device that caused it takes precedence."""
    codes = kinds_in(failure.summary)
    attributed = (kind for code, kind in ATTRIBUTED_KINDS.items() if code in codes)
    return next(attributed, REPORTED_KINDS.get(failure.kind, "MUSTER"))


def _classify_repeat(cause: Cause, past: tuple[PastFailure, ...]) -> Cause:
    """Reclassify a failure that repeats at the same step as a user error."""
    at_same_step = [item for item in past if item.step == cause.step and cause.step >= 0]
    is_same = any(identify(item.cause, rank=None) == identify(cause.text, rank=None) for item in at_same_step)
    if cause.kind == "STEP":
        return replace(cause, kind="USER", is_final=is_same)
    if cause.kind == STRANDED:
        return replace(cause, kind="NODE_LOST", step=-1, traceback="")
    if cause.kind in ("MUSTER", "STORAGE", "RENDEZVOUS"):
        return replace(cause, kind="STARTUP")
    if cause.kind in ("RANK_CRASH", "HANG") and is_same and not cause.may_be_external:
        text = Reason.of("second_time", why=cause.text, step=cause.step)
        return Cause("USER", text, cause.step, cause.traceback, True)
    return cause
