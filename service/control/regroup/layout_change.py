"""Live resharding: changing a running job's parallelism without a restart.

Each host prepares a standby rank for the new layout, and any additional hosts are launched in advance. Once all are
ready, they receive the state from the live ranks. If that is not possible, the job checkpoints and restarts.
"""

from collections.abc import Callable, Container, Sequence
from dataclasses import replace

from service.control.lifecycle.draft import Draft
from service.control.lifecycle.startup import get_startup_deadline
from service.control.policies.auto_layout import propose_layout
from service.control.policies.balance import assign_evenly
from service.control.policies.repartition import propose_repartition
from service.control.ranks.degraded_replica import discard_standbys
from service.control.ranks.handover import affects_only_survivors
from service.control.ranks.joining import joining_hosts, reject_host
from service.control.ranks.standby import (
    assign_standby,
    get_ready_standby,
    get_refusal_reason,
    get_unready_reason,
    hosts_with_standby,
    standby_of,
    would_start_other_release,
)
from service.control.scheduling.claims import Offer
from service.control.scheduling.degraded_layout import degrade_job
from service.control.scheduling.pins import mention_pin
from service.control.state.features import find_missing_support
from service.control.state.job import Generation, GenerationState, Host, HostState, Job
from service.control.state.membership import find_numeric_mismatch, forms_grid
from service.control.state.replicas import assign_mesh_positions, group_replicas
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, in_ranks, kind_of
from workers.common.spec.model import Layout
from workers.common.wire.features import Feature

PENDING_CHANGE_CODES = (Code.LAYOUT_PREPARED, Code.LAYOUT_WAITS, Code.LAYOUT_WAITS_FOR_UPGRADE)
"""Message codes of a running job with a pending layout change."""


def change_layout(draft: Draft, staying: Sequence[int], offer: Offer, secret: Callable[[], str]) -> Reason | None:
    """Advance a running job toward its target layout. Return why it must checkpoint and restart, or None."""
    _adopt_equivalent_layout(draft)
    requested = _choose_target(draft.job, len(_eligible_hosts(draft)) + len(offer.nodes))
    job = requested or propose_layout(draft, len(offer.nodes)) or propose_repartition(draft)
    target = None if job is None else job.spec.layout
    _cancel_other_standbys(draft, target)
    if job is None or target is None or _is_refused(draft, target):
        if kind_of(draft.job.reason) in PENDING_CHANGE_CODES:
            draft.job = replace(draft.job, reason=Reason.of("in_training", ranks=in_ranks(len(staying))))
        return None
    if target.weights > 1 and _has_hosts_without_weight_sharding(draft):
        return None
    lacks_standbys = any(Feature.STANDBY not in report.features for report in draft.seen.reports(staying))
    if lacks_standbys or would_start_other_release(draft):
        if draft.job.supports_standby:
            return Reason.of("layout_unknown")
        return Reason.of("device_graph_restart", kind=draft.job.device.upper())
    if (failed := _find_failed_standby(draft)) is not None:
        host, why = failed
        if requested is None:  # an automatic change must never cost a step
            _refuse(draft, target, why)
            return None
        return Reason.of("standby_ended", host=host, why=why)
    replica_size = job.spec.layout.ranks
    max_ranks = min(job.target, job.spec.busy_ranks) // replica_size * replica_size
    selected = sorted(_eligible_hosts(draft), key=lambda host: host.is_ahead)[:max_ranks]
    selected += _launch_ahead(draft, offer, selected, max_ranks, target)
    if len(selected) < max(job.min_ranks, replica_size):
        if offer.text:  # otherwise the missing capacity is computed in the next iteration
            room = mention_pin(job, offer.text)
            draft.explain("LAYOUT", Reason.of(Code.LAYOUT_WAITS, missing=max_ranks - len(selected), room=room))
        return None
    in_full_replicas = len(selected) // replica_size * replica_size
    draft.explain("LAYOUT", Reason.of(Code.LAYOUT_PREPARED, ranks=in_ranks(in_full_replicas)))
    _assign_standbys(draft, [host.number for host in selected[:in_full_replicas]], target)
    return _hand_over(draft, job, secret)


def _has_hosts_without_weight_sharding(draft: Draft) -> bool:
    """Replace joining hosts that would ignore `layout.weights`, and return whether training ones would.

    A restart would fail the job if their nodes still have that release, so the change waits for the user.
    """
    for host in _eligible_hosts(draft):
        report = draft.seen.report(host.number)
        if report is None or Feature.WEIGHT_SHARDING in report.features:
            continue
        if host.number not in draft.live.hosts:
            reject_host(draft, host.number, Reason.of("weights_node_too_old"))
            continue
        _cancel_other_standbys(draft, None)
        draft.explain("LAYOUT", Reason.of(Code.LAYOUT_WAITS_FOR_UPGRADE))
        return True
    return False


def _adopt_equivalent_layout(draft: Draft) -> None:
    """Adopt a requested layout that needs no resharding, such as one that pins the automatic choice."""
    job = draft.job
    current = job.spec.layout
    if job.desired_layout is None or not job.has_layout_request or job.full_spec is not None:
        return
    target = job.desired_layout.model_copy(update={"speeds": job.desired_layout.speeds or current.speeds})
    if target.wire == current.wire:
        draft.job = replace(job, spec=job.spec.in_layout(target))
        draft.generation = replace(draft.live, layout=target)


def _eligible_hosts(draft: Draft) -> list[Host]:
    """Return the hosts eligible for the new layout, including survivors of incomplete replicas."""
    return [host for host in draft.hosts if host.state is HostState.WANTED and not host.leaves]


def _choose_target(job: Job, ranks: int) -> Job | None:
    """Return the job in its target layout given `ranks` available ranks, or None if no change is due.

    A requested layout waits for capacity. A degraded job only moves to a layout that fits now.
    """
    if job.in_full_layout() is job:
        return None
    full_job = replace(job.in_full_layout(), aim=None)
    if job.has_layout_request:
        return full_job
    if full_job.spec.layout == job.refused_layout:
        return None
    if ranks >= full_job.min_ranks:
        return full_job
    degraded = degrade_job(full_job, ranks)
    is_larger = degraded is not None and degraded.spec.layout.ranks > job.spec.layout.ranks
    return degraded if is_larger else None


def _cancel_other_standbys(draft: Draft, target: Layout | None) -> None:
    """Cancel standbys for any other layout. ranks/degraded_replica.py manages hosts outside full replicas."""
    draft.terminate(*(host.number for host in draft.hosts if host.is_ahead and host.next_layout != target))
    others = [host for host in draft.hosts if host.next_layout not in (None, target)]
    cancelled = [host for host in others if target is not None or host.number in draft.live.full_replica_hosts]
    draft.update_hosts(assign_standby(draft, host, None) for host in cancelled)


def _is_refused(draft: Draft, target: Layout) -> bool:
    """Reject the layout if a standby reports that the program does not support it. Return whether it was rejected."""
    for host in hosts_with_standby(draft):
        if (why := get_refusal_reason(draft, host)) is not None:
            _refuse(draft, target, why)
            return True
    return False


def _refuse(draft: Draft, target: Layout, why: Reason) -> None:
    """Keep the current layout, and record the rejected one so that it is not retried."""
    draft.emit("LAYOUT", Reason.of("layout_refused", why=why))
    draft.job = replace(draft.job, refused_layout=target)
    _cancel_other_standbys(draft, None)


def _find_failed_standby(draft: Draft) -> tuple[int, Reason] | None:
    """Return a host whose standby has failed or timed out, and the reason.

    A failed host that was launched in advance is terminated and replaced instead.
    """
    reports = [standby.rank for host in hosts_with_standby(draft) if (standby := standby_of(draft, host))]
    for host in hosts_with_standby(draft):
        why = get_unready_reason(draft, host)
        deadline = get_startup_deadline(draft.job, draft.start_timeout(host.next_since or draft.now), reports)
        if why is None and draft.awaits(deadline):
            continue
        why = why or Reason.of("late")
        if not host.is_ahead:
            return host.number, why
        reject_host(draft, host.number, why)
    return None


def _launch_ahead(draft: Draft, offer: Offer, selected: Sequence[Host], max_ranks: int, target: Layout) -> list[Host]:
    """Launch the additional hosts that the new layout needs, as far as capacity allows."""
    if len(selected) >= max_ranks or draft.awaits_backoff():
        return []
    nodes = offer.nodes[: max_ranks - len(selected)]
    taken = assign_mesh_positions([host.node for host in selected], (), target.ranks)
    return draft.launch(draft.live.number, assign_mesh_positions(nodes, taken, target.ranks), ahead=target)


def _assign_standbys(draft: Draft, numbers: Sequence[int], target: Layout) -> None:
    """Distribute the new layout's mesh positions evenly over these hosts, and clear the standbys of all others."""
    replicas = len(numbers) // target.ranks
    hosts = {host.number: host for host in draft.hosts if host.number in numbers}
    mesh_positions: dict[int, int] = {}
    is_repartition = target.even == draft.job.spec.layout.even  # speeds are per mesh position
    for host in sorted(hosts.values(), key=lambda host: not host.is_ahead):
        # Keep an existing standby, unless the loss of a host has made its mesh position oversubscribed.
        mesh_position = host.next_mesh_position
        if mesh_position is None and is_repartition:
            mesh_position = host.mesh_position
        if mesh_position is not None and list(mesh_positions.values()).count(mesh_position) < replicas:
            mesh_positions[host.number] = mesh_position
    taken = [(hosts[number].node, mesh_position) for number, mesh_position in mesh_positions.items()]
    unassigned = [host for host in hosts.values() if host.number not in mesh_positions]
    for node, mesh_position in assign_mesh_positions([host.node for host in unassigned], taken, target.ranks):
        host = next(host for host in unassigned if host.node == node and host.number not in mesh_positions)
        mesh_positions[host.number] = mesh_position
    # A host that was launched in advance is built for one mesh position, and cannot change it.
    ahead = [number for number in numbers if hosts[number].is_ahead]
    draft.terminate(*(number for number in ahead if hosts[number].next_mesh_position != mesh_positions[number]))
    draft.hosts = tuple(
        assign_standby(draft, host, target if host.number in mesh_positions else None, mesh_positions.get(host.number))
        for host in draft.hosts
    )


def _hand_over(draft: Draft, job: Job, secret: Callable[[], str]) -> Reason | None:
    """Plan the generation in the new layout once all standbys are ready. Return why a standby is refused."""
    hosts = sorted(hosts_with_standby(draft), key=lambda host: (host.node, host.number))
    ready = {
        host.number: rank for host in hosts if (rank := get_ready_standby(draft, host, host.next_layout)) is not None
    }
    if len(ready) < len(hosts):
        return None
    for number, rank in ready.items():
        refusal = find_missing_support(job, draft.seen, number) or find_numeric_mismatch(job, rank)
        if refusal:
            return refusal
        job = replace(job, probe=job.probe | rank.probe)
    next_positions = {host.number: host.next_mesh_position or 0 for host in hosts}
    members = group_replicas(ready, next_positions, job.spec.layout.ranks)
    if not members:
        return None  # a host with a duplicate mesh position was terminated: wait for its replacement
    others = {*joining_hosts(draft), *(host.number for host in hosts if host.is_ahead)}
    draft.terminate(*(others - {*members}))
    leaving = tuple(number for number in draft.live.hosts if number in draft.wanted_hosts() and number not in members)
    why = _describe_change(draft.job, job.spec.layout)
    draft.next = Generation(
        draft.next_number,
        GenerationState.PLANNED,
        members,
        why,
        draft.now,
        secret(),
        addresses=tuple(ready[number].address for number in members),
        is_in_place=True,
        leaving=leaving,
        shares=assign_evenly(job.spec, len(members)),
        layout=job.spec.layout,
        is_grid=forms_grid(members, draft.seen),
    )
    draft.emit("REGROUP", Reason.of("planned", number=draft.next_number, why=why))
    return None


def abort_handover(draft: Draft, why: Reason) -> Reason | None:
    """Abort a failed handover.

    Return why the job must checkpoint and restart, or None if the current ranks continue training.
    """
    job = draft.job
    after = draft.next
    reason = Reason.of("handover_failed", why=why)
    assert after is not None, "a handover is planned"
    if affects_only_survivors(draft):
        discard_standbys(draft, reason)
        return None
    if after.layout is None or job.layout_in(after) == job.layout_in(draft.live):
        return reason
    if job.in_full_layout() is not job:  # the change was requested, or restores the full layout
        return reason
    draft.close_next("SUPERSEDED", reason)  # an automatic change must never cost a step
    _refuse(draft, after.layout, why)
    return None


def _describe_change(job: Job, layout: Layout) -> Reason:
    """Return why a job changes to a layout."""
    if job.has_layout_request:
        return Reason.of("other_layout")
    if job.full_spec is not None:
        return Reason.of("larger_replica")
    if layout.even != job.spec.layout.even:
        return Reason.of("other_is_faster", layout=layout.cli_syntax)
    return Reason.of("recut", speeds=layout.speeds or "")


def enter_layout(draft: Draft, after: Generation) -> None:
    """Switch the job and its hosts to the layout of a generation that has gone live."""
    # A host lists its new rank as a standby until it sees that rank train.
    ranks = [(report.standby or report).rank for report in draft.seen.reports(sorted(after.hosts))]
    draft.hosts = tuple(_adopt_next_position(host, after.hosts) for host in draft.hosts)
    probe = {name: digest for rank in ranks for name, digest in rank.probe.items()}
    layout = draft.job.layout_in(after)
    is_degraded = draft.job.full_spec is not None
    job = draft.job.in_full_layout().degrade_to(layout) if is_degraded else draft.job.in_layout(layout)
    # A layout chosen automatically for the current ranks must not change the target rank count.
    keeps_target = layout.ranks == draft.job.spec.layout.ranks or layout.choice == "auto"
    draft.job = replace(job, probe=probe, aim=draft.job.aim if keeps_target else None)


def _adopt_next_position(host: Host, members: Container[int]) -> Host:
    mesh_position = host.mesh_position
    if host.number in members and host.next_mesh_position is not None:
        mesh_position = host.next_mesh_position
    return replace(
        host, mesh_position=mesh_position, next_layout=None, next_mesh_position=None, next_since=None, is_ahead=False
    )
