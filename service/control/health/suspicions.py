"""Attribution of a recurring fault to the nodes or to the job, by its time to failure.

A job's own code can cause any difference between its ranks, so a job may blame nodes only a few times. It regains that
right by training without the fault for far longer than the fault took to appear, which a periodic bug never does.
Beyond the limit, the fault must reproduce on the same node, far sooner than before.
See docs/decisions/fault-tolerance.md.

Beyond the limit, a node is tested again. A weekly bug and a node that breaks every week give the same reports. Only the
broken node fails again at once.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import pairwise

from service.control.state.job import ExclusionKind, Suspicion

AMBIGUOUS_KINDS = "probe", "samples", "audit", "straggler", "crash"
"""The faults that the job's own code can also cause."""
AUDIT_KINDS = "audit", "samples"
MAX_BLAMED = 3
"""Per kind. A fault that follows the job further is probably the job's."""
MAX_UNEXPLAINED = 3
"""After this many faults that no node explains, the fault counts as the job's."""
TIME_RATIO = 50
"""Two times to failure differ if one is this many times the other. For a bug at random times, the chance is 2%."""
MIN_CLEAN_SECONDS = 3600.0
STRAGGLER_CLEAN_SECONDS = 24 * 3600.0
"""For a job at its limit, which records no further stragglers, and so cannot tell whether it still has one."""

Suspicions = Sequence[Suspicion]


def _select(suspicions: Iterable[Suspicion], kind: ExclusionKind) -> list[Suspicion]:
    return [each for each in suspicions if each.kind == kind]


def _select_unexplained(suspicions: Iterable[Suspicion], kind: ExclusionKind) -> list[Suspicion]:
    return [each for each in _select(suspicions, kind) if each.status == "unexplained"]


def _get_clean_seconds(suspicion: Suspicion) -> float:
    """Return the training time without the fault that shows that it has not followed the job."""
    return max(MIN_CLEAN_SECONDS, TIME_RATIO * suspicion.time_to_failure)


def _is_immediate(suspicion: Suspicion) -> bool:
    return TIME_RATIO * suspicion.time_to_failure <= MIN_CLEAN_SECONDS


def may_blame(suspicions: Suspicions, kind: ExclusionKind) -> bool:
    """Return whether a job may blame another node for this kind of fault."""
    blamed = sum(each.status != "unexplained" for each in _select(suspicions, kind))
    return blamed < MAX_BLAMED


def find_latest(suspicions: Suspicions, kind: ExclusionKind, nodes: Iterable[str]) -> Suspicion | None:
    """Return the latest suspicion that names all of these nodes."""
    wanted = set(nodes)
    return next((each for each in reversed(_select(suspicions, kind)) if wanted.issubset(each.nodes)), None)


def assign_blame(suspicions: Suspicions, new: Suspicion, *, can_move: bool) -> tuple[Suspicion, tuple[Suspicion, ...]]:
    """Return a new fault with its status, and the job's suspicions after it.

    `can_move`: whether the job would leave the nodes. Otherwise it could never show that the fault follows it.
    """
    earlier = find_latest(suspicions, new.kind, new.nodes)
    unexplained = _select_unexplained(suspicions, new.kind)
    follows_job = len(unexplained) >= MAX_UNEXPLAINED
    if earlier is not None and not follows_job and _reproduces(new, earlier):
        return _append(suspicions, replace(new, status="reproduced"), earlier)
    if earlier is not None and _is_still_bad(new, earlier, can_move=can_move):
        return earlier, tuple(suspicions)
    is_first = not _select(suspicions, new.kind)
    has_credit = may_blame(suspicions, new.kind) and not follows_job
    if is_first or (can_move and has_credit):
        return _append(suspicions, replace(new, status="blamed"), None)
    return _append(suspicions, new, unexplained[0] if follows_job else None)


def _reproduces(new: Suspicion, earlier: Suspicion) -> bool:
    """Return whether nodes that had worked for long now fail at once, as hardware does after it has broken."""
    return not _is_immediate(earlier) and TIME_RATIO * new.time_to_failure <= earlier.time_to_failure


def _is_still_bad(new: Suspicion, earlier: Suspicion, *, can_move: bool) -> bool:
    """Return whether blamed nodes fail again at once, which does not count as another fault.

    A pause also returns a job to its excluded nodes, so an excused restart needs some training elsewhere in between.
    """
    has_trained_since = new.runtime - earlier.runtime >= MIN_CLEAN_SECONDS / 2
    is_free_restart = can_move and new.kind in AUDIT_KINDS and not has_trained_since
    return earlier.status != "unexplained" and _is_immediate(new) and not is_free_restart


def _append(
    suspicions: Suspicions, new: Suspicion, replaced: Suspicion | None
) -> tuple[Suspicion, tuple[Suspicion, ...]]:
    return new, (*(each for each in suspicions if each is not replaced), new)


def awaits_retest(suspicions: Suspicions, latest: Suspicion) -> bool:
    """Return whether a restart on the same nodes can decide a fault. A job gets one such restart at a time for free."""
    return _select_unexplained(suspicions, latest.kind) == [latest] and not _is_immediate(latest)


def drop_settled(suspicions: Suspicions, runtime: float) -> tuple[Suspicion, ...]:
    """Return the suspicions without those whose kind of fault has stayed away for long enough."""
    last_seen = {each.kind: each.runtime for each in suspicions}

    def is_settled(suspicion: Suspicion) -> bool:
        is_unobserved = suspicion.kind == "straggler" and not may_blame(suspicions, "straggler")
        needed = STRAGGLER_CLEAN_SECONDS if is_unobserved else _get_clean_seconds(suspicion)
        return runtime - last_seen[suspicion.kind] >= needed

    return tuple(each for each in suspicions if not is_settled(each))


def find_cleared_nodes(suspicions: Suspicions, kind: ExclusionKind, *, has_failed: bool = False) -> set[str]:
    """Return the nodes that were suspected of a fault that has turned out to be the job's.

    `has_failed`: whether this kind of fault has ended the job, so that no further evidence will come.
    """
    history = _select(suspicions, kind)
    unexplained = _select_unexplained(history, kind)
    has_failed_beyond_limit = has_failed and bool(unexplained) and len(history) > MAX_BLAMED
    if len(unexplained) < MAX_UNEXPLAINED and not has_failed_beyond_limit:
        return set()
    clean_seconds = max(map(_get_clean_seconds, unexplained))
    cleared = set(history[-1].nodes)
    for later, earlier in pairwise(reversed(history)):
        if later.runtime - earlier.runtime >= clean_seconds:  # the job did not have its fault yet
            break
        cleared.update(earlier.nodes)
    return cleared
