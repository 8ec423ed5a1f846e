"""Quarantines that rest on the failures of jobs. Such a job is a witness against the node, but may have a bug itself.

A quarantine therefore ends if the failure follows its witness, and the jobs of one user can close only a few nodes.

The limit across jobs is per user. Resubmissions and a sweep's trials share a bug, even if their code differs. Unrelated
users share the code of a recipe.

A rank that fails its first audit is only suspected. Its node is quarantined once the job passes an audit elsewhere. The
rank may differ from its peers in Python state. A passed audit with two or more replicas shows that the program can
agree.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from statistics import mode

from service.control.health.nodes import NODE_FAILURE_KINDS, QUARANTINE, QUARANTINE_DURATION, Cordon
from service.control.health.suspicions import MAX_BLAMED, find_cleared_nodes, find_latest
from service.control.state.job import Generation, Host, Suspicion
from service.control.state.observation import Node
from workers.common.messages.reason import Reason

MIN_JOBS_AFFECTED = 3
"""Quarantine threshold: the number of jobs that lost a rank on the node within an hour, and then trained without it."""
MIN_LIFETIME_RATIO = 2
"""Each must have trained this many times as long as its lost rank lived. A periodic crash recurs before that."""


@dataclass(frozen=True, slots=True)
class Loss:
    """The failure of a job's hosts on a node."""

    node: str
    fault: str
    is_recent: bool = True
    """Whether it happened within the last hour, and after the node was last reopened."""


@dataclass(frozen=True, slots=True)
class Witness:
    """A job that has recently lost a host, or on which a quarantine rests."""

    job: str
    owner: str
    losses: tuple[Loss, ...]
    suspicions: tuple[Suspicion, ...] = ()
    has_failed_audits: bool = False
    """Whether failed audits have ended the job."""

    def list_recent(self, *faults: str) -> set[str]:
        """Return the nodes on which the job has recently had one of these faults."""
        return {each.node for each in self.losses if each.is_recent and each.fault in faults}

    def has_crashed_elsewhere(self, node: str) -> bool:
        """Return whether the job has ever lost a rank on another node."""
        return any(each.node != node and each.fault in NODE_FAILURE_KINDS for each in self.losses)

    def has_cleared(self, node: str) -> bool:
        """Return whether the audit that failed on this node has turned out to be the job's fault."""
        return node in find_cleared_nodes(self.suspicions, "audit", has_failed=self.has_failed_audits)


@dataclass(frozen=True, slots=True)
class History:
    """All hosts and generations that a job has had, and its highest step."""

    hosts: Sequence[Host]
    generations: Sequence[Generation]
    step: int


def group_crashes(witnesses: Iterable[Witness]) -> dict[str, list[Witness]]:
    """Return, by node, the jobs that have recently lost a rank there, and never on another node."""
    by_node = defaultdict(list)
    for witness in witnesses:
        for node in witness.list_recent(*NODE_FAILURE_KINDS):
            if not witness.has_crashed_elsewhere(node):
                by_node[node].append(witness)
    return dict(by_node)


def has_progressed_without(history: History, node: str, now: datetime) -> bool:
    """Return whether a job has reached new steps without a node since its last crash there, and for long enough."""
    on_node = {host.number: host for host in history.hosts if host.node == node}
    crashed = (host for host in on_node.values() if host.fault in NODE_FAILURE_KINDS)
    lives = ((host.lost_at or now, host.wanted_at or now) for host in crashed)
    lost_at, launched_at = max(lives, default=(now, now))
    trained = timedelta(0)
    highest_step = 0
    for generation in history.generations:
        if generation.live_at is None:
            continue
        step = history.step if generation.ended_step is None else generation.ended_step
        is_without_node = generation.live_at >= lost_at and on_node.keys().isdisjoint(generation.hosts)
        has_progressed = step > max(highest_step, generation.from_step or 0) or generation.outcome == "FINISHED"
        if is_without_node and has_progressed:
            trained += (generation.ended_at or now) - generation.live_at
        highest_step = max(highest_step, step)
    return trained > MIN_LIFETIME_RATIO * (lost_at - launched_at)


def propose_for_crashes(node: Node, witnesses: Collection[Witness], now: datetime) -> Cordon:
    """Return the quarantine of a node without which these jobs have stopped crashing."""
    why = Reason.of("deadly_node", count=len(witnesses))
    jobs = tuple(each.job for each in witnesses)
    owner = mode(each.owner for each in witnesses)
    return Cordon(node.id, node.name, QUARANTINE, why, now + QUARANTINE_DURATION, "crash", jobs, owner)


def propose_for_audit(node: Node, witness: Witness, why: Reason) -> Cordon:
    """Return the quarantine of a node that computes wrong results. A reproduced fault counts against no limit."""
    latest = find_latest(witness.suspicions, "audit", [node.id])
    is_reproduced = latest is not None and latest.status == "reproduced"
    owner = "" if is_reproduced else witness.owner
    return Cordon(node.id, node.name, QUARANTINE, why, None, "audit", (witness.job,), owner)


def limit_quarantines(proposed: Iterable[Cordon], active: Iterable[Cordon]) -> list[Cordon]:
    """Return the first proposal for each node that is within its user's limit. Resubmitted jobs share one bug."""
    counts = Counter((item.owner, item.fault) for item in active)
    accepted: dict[str, Cordon] = {}
    for item in proposed:
        is_within_limit = not item.owner or counts[item.owner, item.fault] < MAX_BLAMED
        if is_within_limit and item.node not in accepted:
            accepted[item.node] = item
            counts[item.owner, item.fault] += 1
    return list(accepted.values())


def is_refuted(cordon: Cordon, witnesses: Mapping[str, Witness]) -> bool:
    """Return whether the failures behind a quarantine have followed their jobs to other nodes."""
    known = [witnesses[job] for job in cordon.jobs if job in witnesses]
    if cordon.fault == "crash":
        return len(cordon.jobs) - sum(each.has_crashed_elsewhere(cordon.node) for each in known) < MIN_JOBS_AFFECTED
    return any(each.has_cleared(cordon.node) for each in known)
