"""Node exclusion: a job gets no new ranks on a node for which it has evidence of a fault.

A failure that an exclusion explains costs no retry. The evidence may concern only this job, such as an outdated copy of
its data, so other jobs still use the node. health/suspicions.py decides whether the job itself is the cause.
Quarantines, which apply to all jobs, are in health/nodes.py.

Exclusions are stored in the job's row. They are committed with the failure that they explain, so a controller crash
cannot restart the job on the same node, or spend a retry.

A job waits for another node only if it has seen the same work succeed on one, or a device has failed. Otherwise a
nondeterministic program on one machine would wait forever, instead of failing with its cause.

A job leaves a node on which another job has also crashed. Only progress elsewhere separates the node from the program.
Peers that wait for a crashed rank prove nothing.

A rank on a failed device leaves between two steps. No step is repeated, and the job can save its state. The device may
already have computed wrong results, which only an audit detects.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from datetime import datetime, timedelta

from service.control.health.failure import CORRUPTION, NO_HOSTS, Cause, excuse
from service.control.health.node_faults import NodeFault, find_failed_device, find_node_fault
from service.control.health.nodes import DEVICE_RECOVERY, NODE_FAILURE_KINDS, RENEWAL_INTERVAL, has_recovered
from service.control.health.suspicions import (
    AMBIGUOUS_KINDS,
    AUDIT_KINDS,
    assign_blame,
    awaits_retest,
    drop_settled,
    find_cleared_nodes,
    find_latest,
)
from service.control.lifecycle.draft import Draft
from service.control.scheduling.constraints import fits_without
from service.control.scheduling.pins import mention_pin
from service.control.state.job import TRAINS, Exclusion, ExclusionKind, Phase, Suspicion
from service.control.state.observation import Notice, Seen
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, abridge
from workers.common.wire.devices import describe_faults

DURATIONS: Mapping[ExclusionKind, timedelta] = {
    "disk": timedelta(minutes=10),
    "crash": timedelta(minutes=10),
    "device": DEVICE_RECOVERY,
    "samples": timedelta(hours=24),  # the next rank on the node would cost a restart from a checkpoint
}
DEFAULT_DURATION = timedelta(hours=1)
RECHECK_INTERVAL = timedelta(seconds=10)
MAX_QUOTED_NODES = 3
"""The nodes whose times the exclusion of several stragglers quotes."""


def exclude_nodes(draft: Draft, fault: NodeFault) -> bool:
    """Exclude the nodes, unless the job needs them or is probably the cause. Return whether they are excluded."""
    nodes = tuple(sorted(set(fault.nodes) - draft.job.excluded_nodes))
    can_move = not nodes or fault.is_binding or _has_alternative(draft, nodes)
    # Ranks can stay on an excluded node. Their failed audit is still new evidence.
    suspected = tuple(sorted(set(fault.nodes))) if fault.kind in AUDIT_KINDS else nodes
    is_ambiguous = bool(suspected) and fault.kind in AMBIGUOUS_KINDS
    if is_ambiguous and not _record_suspicion(draft, fault.kind, suspected, can_move=can_move):
        return False
    if not nodes or not can_move:
        return can_move
    exclusion = Exclusion(fault.kind, nodes, draft.now, fault.why, fault.is_binding, fault.release, fault.vote)
    draft.job = replace(draft.job, exclusions=(*draft.job.exclusions, exclusion))
    draft.emit("NODE_EXCLUDED", _describe_exclusion(exclusion, draft.seen))
    return True


def _has_alternative(draft: Draft, excluded: Iterable[str]) -> bool:
    return draft.seen.fits_new_workers or fits_without(draft.job, excluded, draft.seen.nodes.values())


def _record_suspicion(draft: Draft, kind: ExclusionKind, nodes: tuple[str, ...], *, can_move: bool) -> bool:
    """Record a fault that the job may have caused, and return whether it counts against the nodes.

    If the fault turns out to be the job's, its earlier failed audits stop excluding nodes.
    """
    job = draft.job
    # A probe or a comparison of speeds shows a lasting fault at once.
    seconds = 0.0 if kind in ("probe", "straggler") else _measure_time_to_failure(draft, nodes)
    new = Suspicion(kind, nodes, job.runtime_at(draft.now), seconds)
    attributed, suspicions = assign_blame(job.suspicions, new, can_move=can_move)
    cleared = find_cleared_nodes(suspicions, kind) if kind in AUDIT_KINDS else set()
    exclusions = tuple(each for each in job.exclusions if each.kind != kind or not cleared.issuperset(each.nodes))
    draft.job = replace(job, suspicions=suspicions, exclusions=exclusions)
    return attributed.status != "unexplained" and not cleared.issuperset(nodes)


def _measure_time_to_failure(draft: Draft, nodes: tuple[str, ...]) -> float:
    """Return the seconds for which the job has trained on these nodes since it last started there."""
    if draft.job.phase not in TRAINS:
        return 0.0
    launched = min((host.wanted_at or draft.now for host in draft.hosts if host.node in nodes), default=draft.now)
    return (draft.now - max(launched, draft.job.started_at or launched)).total_seconds()


def expire_exclusions(draft: Draft) -> None:
    """End the exclusions that have expired, whose nodes were upgraded, or that keep the job from running."""
    _settle_suspicions(draft)
    job = draft.job
    if not job.exclusions:
        return
    current = (_renew_exclusion(draft, _drop_upgraded_nodes(each, draft.seen)) for each in job.exclusions)
    kept = [each for each in current if each.nodes and each.since <= draft.now < get_end(each)]
    draft.job = replace(job, exclusions=tuple(kept))
    is_idle = job.phase in (Phase.WAITING, Phase.REGROUPING)
    nodes = draft.seen.nodes.values()
    if job.phase is Phase.WAITING and job.desired_paused:  # the user's way to try the nodes again
        draft.job = replace(job, exclusions=())
    elif is_idle and nodes and not _has_alternative(draft, ()):
        draft.job = replace(job, exclusions=tuple(each for each in kept if each.is_binding))
    draft.requeue_at(draft.now + RECHECK_INTERVAL)


def _settle_suspicions(draft: Draft) -> None:
    job = draft.job
    if job.suspicions and job.phase is Phase.RUNNING:
        draft.job = replace(job, suspicions=drop_settled(job.suspicions, job.runtime_at(draft.now)))


def _renew_exclusion(draft: Draft, exclusion: Exclusion) -> Exclusion:
    """Extend the exclusion for a device until its node has recovered."""
    if exclusion.kind != "device" or draft.now < exclusion.since + RENEWAL_INTERVAL:
        return exclusion
    nodes = filter(None, map(draft.seen.nodes.get, exclusion.nodes))
    is_lasting = any(node.is_alive and not has_recovered(node) for node in nodes)
    return replace(exclusion, since=draft.now) if is_lasting else exclusion


def get_end(exclusion: Exclusion) -> datetime:
    """Return when an exclusion expires, unless its fault is observed again."""
    return exclusion.since + _get_duration(exclusion)


def _get_duration(exclusion: Exclusion) -> timedelta:
    return DURATIONS.get(exclusion.kind, DEFAULT_DURATION)


def _drop_upgraded_nodes(exclusion: Exclusion, seen: Seen) -> Exclusion:
    release = exclusion.release
    if not release:
        return exclusion
    nodes = (node for node in exclusion.nodes if seen.node_releases.get(node, release) == release)
    return replace(exclusion, nodes=tuple(nodes))


def describe_capacity(draft: Draft, offered: Reason) -> Reason:
    """Extend the scheduler's description of the missing capacity with the job's pin and exclusions."""
    offered = mention_pin(draft.job, offered)
    return Reason.all([offered, *(_describe_exclusion(each, draft.seen) for each in draft.job.exclusions)])


def _describe_exclusion(exclusion: Exclusion, seen: Seen) -> Reason:
    minutes = int(_get_duration(exclusion).total_seconds()) // 60
    code = "node_excluded_for_device" if exclusion.kind == "device" else "node_excluded"
    return Reason.of(code, nodes=name_nodes(seen, exclusion.nodes), minutes=minutes, why=exclusion.why)


def name_nodes(seen: Seen, nodes: Iterable[str]) -> str:
    """Return the names of the first few of these nodes."""
    return abridge(sorted(seen.nodes[node].name if node in seen.nodes else node for node in set(nodes)))


def locate(draft: Draft, nodes: Iterable[str], why: str) -> Reason:
    """Prefix a message with the nodes that it concerns."""
    return Reason.of("on_node", nodes=name_nodes(draft.seen, nodes), why=why)


def excuse_node_faults(draft: Draft, causes: Mapping[int, Cause]) -> dict[int, Cause]:
    """Exclude the nodes that explain these hosts' failures. Return the causes, with those failures excused."""
    audits = {cause: _blame_outvoted(draft, cause) for cause in set(causes.values()) if cause.kind == CORRUPTION}
    faults = {
        host.number: audits.get(causes[host.number]) or find_node_fault(draft.job, draft.seen, host)
        for host in draft.select_hosts(causes)
    }
    # Hundreds of ranks may report the same fault, which must count once.
    distinct = {(fault.kind, fault.nodes): fault for fault in faults.values() if fault}
    explained = {key for key, fault in distinct.items() if exclude_nodes(draft, fault)}
    _avoid_shared_crashes(draft, {number: causes[number] for number, fault in faults.items() if fault is None})
    attributed = dict(causes)
    for number, fault in faults.items():
        if fault is not None:
            is_explained = (fault.kind, fault.nodes) in explained
            attributed[number] = (
                excuse(causes[number]) if is_explained else _withhold_blame(draft, causes[number], fault)
            )
    return attributed


def _withhold_blame(draft: Draft, cause: Cause, fault: NodeFault) -> Cause:
    """Return a failed audit without its hosts if it is no evidence against them, so that no quarantine follows."""
    latest = find_latest(draft.job.suspicions, fault.kind, fault.nodes)
    if latest is None or latest.status != "unexplained":
        return cause
    cause = replace(cause, audited=NO_HOSTS)
    if awaits_retest(draft.job.suspicions, latest):
        return excuse(cause, Code.NODE_RETESTED)
    return replace(cause, text=Reason.of("fault_follows_job", why=cause.text))


def _avoid_shared_crashes(draft: Draft, causes: Mapping[int, Cause]) -> None:
    """Retry elsewhere after a crash on a node where other jobs crash too. That shows whether the node is the cause."""
    crashes = {
        number for number, each in causes.items() if each.kind in NODE_FAILURE_KINDS and not each.may_be_external
    }
    nodes = {host.node for host in draft.select_hosts(crashes)}
    node = draft.seen.nodes.get(nodes.pop()) if len(nodes) == 1 else None
    if node is None or draft.snapshot.is_struck:
        return
    if node.crashed_jobs - {draft.job.id} and _has_alternative(draft, [node.id]):
        exclude_nodes(draft, NodeFault("crash", (node.id,), Reason.of("shared_crashes")))


def _blame_outvoted(draft: Draft, cause: Cause) -> NodeFault | None:
    """Return the evidence of a failed audit against the nodes of the ranks that it names."""
    other_samples = cause.audited.other_samples
    blamed = other_samples or (*cause.audited.faulty, *cause.audited.outvoted)
    nodes = {host.node for host in draft.select_hosts(blamed)}
    if not nodes or draft.snapshot.is_struck:
        return None
    if not other_samples:
        return NodeFault("audit", tuple(nodes), cause.text)
    has_other_node = any(host.node not in nodes for host in draft.select_hosts(draft.live.hosts))
    return NodeFault("samples", tuple(nodes), cause.text, is_binding=has_other_node)


def evict_from_bad_nodes(draft: Draft) -> bool:
    """Mark the hosts on failed devices and on straggling nodes for eviction. Return whether any mark is new."""
    notices = _blame_stragglers(draft)
    if draft.job.device != "cpu":
        notices |= _blame_failed_devices(draft)
    staying = draft.wanted_hosts() - draft.evicted() if notices else set()
    for number in staying & notices.keys():
        draft.mark_for_eviction(number, notices[number])
    return bool(staying & notices.keys())


def _blame_stragglers(draft: Draft) -> dict[int, Notice]:
    """Exclude the slow nodes together, because the job gains nothing while one remains. Return their hosts' notices."""
    slow = draft.seen.stragglers
    located = {node: locate(draft, [node], why) for node, why in sorted(slow.items())}
    evidence = [*(slow if len(slow) == 1 else located).values()][:MAX_QUOTED_NODES]
    if not slow or not exclude_nodes(draft, NodeFault("straggler", tuple(slow), Reason.all(evidence))):
        return {}
    return {host.number: Notice(located[host.node]) for host in draft.hosts if host.node in slow}


def _blame_failed_devices(draft: Draft) -> dict[int, Notice]:
    """Exclude the nodes on which the job has a failed device, and return the notices for the hosts on those devices."""
    notices = {}
    nodes = draft.seen.nodes
    faulty = {
        node for node in nodes.keys() & {host.node for host in draft.hosts} if describe_faults(nodes[node].devices)
    }
    for host in draft.hosts:
        is_affected = host.node in faulty and host.number in draft.wanted_hosts() and not host.leaves
        if is_affected and (why := find_failed_device(draft.seen, host)):
            exclude_nodes(draft, NodeFault("device", (host.node,), why, is_binding=True))
            # Without a deadline, an indispensable rank would train on the device until its replacement is ready.
            notices[host.number] = Notice(locate(draft, [host.node], why), draft.now)
    return notices
