"""Planning of the next generation: member selection, addresses and the reason for the change."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from service.control.lifecycle.draft import Draft
from service.control.policies.balance import assign_by_speed
from service.control.ranks.degraded_replica import get_available_positions, select_degraded_replica
from service.control.ranks.joining import find_incomplete_replica_hosts
from service.control.ranks.standby import get_ready_standby
from service.control.state.job import Generation, GenerationState, Phase
from service.control.state.membership import forms_grid, get_rank_report
from service.control.state.replicas import SizeBounds, group_replicas, select_replicas
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, in_ranks, kind_of
from workers.common.spec.model import Layout


def plan_generation(
    draft: Draft,
    members: tuple[int, ...],
    secret: Callable[[], str],
    why: Reason | None = None,
    *,
    is_closing: bool = False,
    is_broken: bool = False,
) -> None:
    """Plan a generation of these members plus any degraded replica. Excluded hosts exit gracefully.

    `why` overrides the reason derived from the membership change. `is_broken` means that the live ranks lost peers.
    """
    degraded_hosts: tuple[int, ...] = ()
    smaller = None
    if not is_closing:
        degraded_hosts, smaller = select_degraded_replica(draft, members, may_change=not is_broken)
    all_hosts = (*members, *degraded_hosts)
    layout = draft.job.spec.layout
    addresses = _collect_addresses(draft, dict.fromkeys(members, layout) | dict.fromkeys(degraded_hosts, smaller))
    if not all(addresses):
        return  # wait until every joining rank has reported to this controller
    leaving = _select_leaving_hosts(draft, all_hosts)
    why = why or describe_change(draft, all_hosts, leaving)
    draft.close_next("SUPERSEDED", why)
    draft.next = Generation(
        draft.next_number,
        GenerationState.PLANNED,
        all_hosts,
        why,
        draft.now,
        secret(),
        addresses=addresses,
        is_in_place=True,
        leaving=leaving,
        is_closing=is_closing,
        shares=assign_by_speed(draft, all_hosts),
        layout=layout,
        smaller=smaller,
        is_grid=forms_grid(all_hosts, draft.seen),
    )
    draft.emit("REGROUP", Reason.of("planned", number=draft.next_number, why=why))
    if smaller is not None and degraded_hosts != draft.live.degraded_replica_hosts:
        draft.emit("LAYOUT", Reason.of("cut_rest", ranks=in_ranks(len(degraded_hosts))))


def save_from_degraded_replica(draft: Draft, secret: Callable[[], str], why: Reason) -> None:
    """Checkpoint from the degraded replica when it alone holds the full state. The job then restarts."""
    replica_size = draft.job.spec.layout.ranks
    smaller = draft.live.smaller
    assert smaller is not None, "the generation has a degraded replica"
    draft.terminate(*(number for number in draft.wanted_hosts() if number not in draft.live.degraded_replica_hosts))
    draft.update_hosts(
        replace(host, mesh_position=host.mesh_position - replica_size)
        for host in draft.select_hosts(draft.live.degraded_replica_hosts)
    )
    draft.job = draft.job.degrade_to(smaller)
    plan_generation(draft, draft.live.degraded_replica_hosts, secret, why, is_closing=True)
    if draft.job.phase is Phase.RUNNING:
        draft.move(Phase.REGROUPING, why)


def _select_leaving_hosts(draft: Draft, members: tuple[int, ...]) -> tuple[int, ...]:
    """Return the hosts that must exit, including those that an abandoned plan had already excluded."""
    current = {*(draft.next or draft.live).hosts, *draft.live.hosts} & set(draft.wanted_hosts())
    return tuple(sorted(current - set(members) - set(find_incomplete_replica_hosts(draft, current, members))))


def _collect_addresses(draft: Draft, members: Mapping[int, Layout | None]) -> tuple[str, ...]:
    """Return the address of each member's rank or ready standby for the given layout.

    A live rank keeps its address while its host is unresponsive, because its peers will report if it is lost.
    """
    known = dict(zip(draft.live.hosts, draft.live.addresses, strict=False))
    rows = {host.number: host for host in draft.hosts}
    addresses = []
    for number, layout in members.items():
        rank = get_ready_standby(draft, rows[number], layout) or get_rank_report(draft.seen, number)
        addresses.append(known.get(number, "") if rank is None else rank.address)
    return tuple(addresses)


def select_members(draft: Draft, staying: Sequence[int], ready: Sequence[int], min_ranks: int) -> tuple[int, ...]:
    """Select the next generation's members, in the order of `staying`, then `ready`.

    Evicted hosts are kept only as far as the minimum `min_ranks` requires. At least one member must be live, because
    joining ranks and members of an abandoned plan hold no state.
    """
    evicted = draft.evicted()
    job = draft.job
    holders = draft.live.hosts
    layout = job.spec.layout
    candidates = (*staying, *ready)
    free = [number for number in candidates if number not in evicted]
    if layout.ranks > 1:
        mesh_positions = get_available_positions(draft)
        leaving = [number for number in candidates if number in evicted]
        bounds = SizeBounds(layout.ranks, min_ranks, min(job.target, job.spec.busy_ranks))
        members = select_replicas(free, leaving, holders, mesh_positions, bounds)
        if set(members) == set(draft.live.full_replica_hosts):
            return draft.live.full_replica_hosts  # another order alone does not justify a regroup
        return _group_by_node(draft, members, mesh_positions) if layout.weights > 1 else members
    has_free_holder = any(number in holders and number not in evicted for number in staying)
    needed = max(min_ranks - len(free), 0 if has_free_holder else 1)
    leaving = [number for number in staying if number in evicted]
    kept = sorted(leaving, key=lambda number: number not in holders)[:needed]
    max_ranks = min(job.target, job.spec.busy_ranks - len(kept))
    selected = {*free[:max_ranks], *kept}
    return tuple(number for number in candidates if number in selected)


def _group_by_node(draft: Draft, members: tuple[int, ...], mesh_positions: Mapping[int, int]) -> tuple[int, ...]:
    """Form replicas from the hosts of one node where possible, because weight shards move in every micro-batch."""
    nodes = {host.number: host.node for host in draft.hosts}
    sizes = Counter(nodes[number] for number in members)
    by_node = sorted(members, key=lambda number: (-sizes[nodes[number]], nodes[number]))
    return group_replicas(by_node, mesh_positions, draft.job.spec.layout.ranks)


def describe_change(draft: Draft, members: tuple[int, ...], leaving: tuple[int, ...]) -> Reason:
    """Describe a membership change: the lost, joining and leaving ranks."""
    remaining = {*members, *leaving}
    lost = [number for number in draft.live.hosts if number not in remaining]
    joined = [number for number in members if number not in draft.live.hosts]
    parts = []
    if lost:
        ranks = ", ".join(str(draft.live.hosts.index(number)) for number in lost)
        parts.append(Reason.of("without", ranks=ranks, why=draft.live.outcome or "lost"))
    if joined:
        parts.append(Reason.of("more", ranks=in_ranks(len(joined))))
    evicted = draft.evicted() - {host.number for host in draft.hosts if kind_of(host.leaves) == Code.RECLAIMED}
    for number in leaving:
        if number in evicted and number in draft.live.hosts:
            leaves = next(host.leaves for host in draft.hosts if host.number == number)
            parts.append(Reason.of(Code.LEAVES, rank=draft.live.hosts.index(number), why=leaves))
    scaled_down = sum(number not in evicted for number in leaving)
    if scaled_down:
        parts.append(Reason.of("less", ranks=in_ranks(scaled_down)))
    return Reason.all(parts or [Reason.of("lost_each_other")])
