"""Degraded replicas: training on the survivors of a replica while there is no capacity for replacements.

Each surviving host prepares a standby rank for a smaller replica, which gets the generation's last rank numbers. Its
mesh positions are offset by the size of a full replica to keep the two kinds apart. When capacity returns, the
hosts prepare ranks for a full replica again.

Only one replica is degraded. Any survivors can be arranged into full replicas and one remainder, which keeps plans
simple. If only the degraded replica survives, it saves and the job restarts, since the other hosts must be rebuilt
anyway.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from service.control.health.retries import choose_backoff
from service.control.lifecycle.draft import Draft
from service.control.ranks.standby import (
    assign_standby,
    get_ready_standby,
    get_refusal_reason,
    hosts_to_promote,
    hosts_with_standby,
    would_start_other_release,
)
from service.control.scheduling.claims import Offer
from service.control.scheduling.degraded_layout import find_degraded_layout
from service.control.state.job import Generation, Host, HostState, Phase
from workers.common.messages.reason import Reason, in_ranks
from workers.common.spec.model import Layout

StandbyTargets = dict[int, tuple[Layout, int]]
"""Layout and mesh position of the standby rank to prepare, by host."""


def prepare_survivors(draft: Draft, offer: Offer) -> None:
    """Assign standby ranks to the hosts outside full replicas, according to the available capacity."""
    job = draft.job
    layout = job.spec.layout
    is_steady = draft.next is None and job.phase is Phase.RUNNING and not job.is_in_backoff(draft.now)
    if not is_steady or not job.supports_standby:
        return
    has_divisible_replicas = layout.ranks > 1 and job.full_spec is None
    if not has_divisible_replicas or job.spec.redundancy or draft.live.is_grid or would_start_other_release(draft):
        return
    _note_refusal(draft)
    members = draft.live.full_replica_hosts
    staying = [host for host in draft.hosts if host.state is HostState.WANTED and not host.leaves]
    others = [host for host in staying if not host.is_ahead and host.number not in members]
    if copies := (len(others) + len(offer.nodes)) // layout.ranks:
        targets = _place_in_full_replicas(others, copies, layout)
    else:
        targets = _place_in_degraded_replica(draft, others)
    draft.update_hosts(assign_standby(draft, host, *targets.get(host.number, (None, None))) for host in others)


def _place_in_full_replicas(others: Iterable[Host], copies: int, layout: Layout) -> StandbyTargets:
    """Return the mesh position changes needed for these hosts and the joining ones to form full replicas."""
    vacancies = Counter(dict.fromkeys(range(layout.ranks), copies))
    changes: StandbyTargets = {}
    unplaced: list[Host] = []
    for host in others:
        if vacancies[host.mesh_position] > 0:
            vacancies[host.mesh_position] -= 1
        else:
            unplaced.append(host)
    for host in sorted(unplaced, key=lambda host: host.next_layout != layout):  # keep existing standbys
        mesh_position = host.next_mesh_position if host.next_layout == layout else None
        if mesh_position is None or vacancies[mesh_position] <= 0:
            mesh_position = next((position for position in range(layout.ranks) if vacancies[position] > 0), None)
        if mesh_position is not None:
            vacancies[mesh_position] -= 1
            changes[host.number] = layout, mesh_position
    return changes


def _place_in_degraded_replica(draft: Draft, others: list[Host]) -> StandbyTargets:
    """Return the hosts' mesh positions in a new degraded replica; empty if they already form one or cannot form one."""
    degraded = find_degraded_layout(draft.job, len(others))
    spec = draft.job.spec
    spare_micro_batches = spec.micro_batch_count - len(draft.live.full_replica_hosts) // spec.layout.model_parallel
    if degraded is None or spare_micro_batches < degraded.weights:
        return {}
    numbers = [host.number for host in others]
    if draft.live.smaller == degraded and set(draft.live.degraded_replica_hosts) <= set(numbers):
        return {}
    return {number: (degraded, mesh_position) for mesh_position, number in enumerate(numbers[: degraded.ranks])}


def _note_refusal(draft: Draft) -> None:
    """Record a degraded layout as rejected if a standby reports that the program does not support it."""
    full_layout = draft.job.spec.layout
    for host in hosts_with_standby(draft):
        layout = host.next_layout
        why = get_refusal_reason(draft, host)
        if layout is not None and layout != full_layout and why is not None:
            draft.emit("LAYOUT", Reason.of("rest_refused", ranks=in_ranks(layout.ranks), why=why))
            draft.job = replace(draft.job, refused_layout=layout)
            return


def get_available_positions(draft: Draft) -> dict[int, int]:
    """Return each host's mesh position in a full replica: its ready standby's, or else its current rank's."""
    full_layout = draft.job.spec.layout
    return {
        host.number: (host.next_mesh_position or 0)
        if get_ready_standby(draft, host, full_layout)
        else host.mesh_position
        for host in draft.hosts
    }


def promote_standbys(draft: Draft, after: Generation) -> None:
    """Update the mesh positions of the hosts that entered the generation with their standby ranks."""
    degraded_hosts = after.degraded_replica_hosts
    promoted = []
    for host in hosts_to_promote(draft, after):
        mesh_position = host.next_mesh_position or 0
        if host.number in degraded_hosts:
            mesh_position += draft.job.spec.layout.ranks
        promoted.append(replace(assign_standby(draft, host, None), mesh_position=mesh_position))
    draft.update_hosts(promoted)


def discard_standbys(draft: Draft, why: Reason) -> None:
    """Discard standby ranks that failed to enter their generation, and back off."""
    draft.emit("JOIN_FAILED", why)
    draft.close_next("SUPERSEDED", why)
    draft.hosts = tuple(assign_standby(draft, host, None) for host in draft.hosts)
    wait = choose_backoff(draft.snapshot, "STARTUP")
    draft.job = replace(draft.job, not_before=draft.now + wait)


def select_degraded_replica(
    draft: Draft, members: Iterable[int], *, may_change: bool
) -> tuple[tuple[int, ...], Layout | None]:
    """Return the hosts and layout of the degraded replica that accompanies `members`.

    With `may_change`, a newly prepared degraded replica is also considered.
    """
    if draft.job.spec.layout.ranks == 1:  # fast path: this runs in every iteration, even with hundreds of ranks
        return (), None
    taken = set(members)
    live = draft.live
    free = {
        host.number: host
        for host in draft.hosts
        if host.state is HostState.WANTED and not host.leaves and host.number not in taken
    }
    full_layout = draft.job.spec.layout
    ahead = sorted(
        (host for host in free.values() if host.next_layout not in (None, full_layout) and not host.is_ahead),
        key=lambda host: host.next_mesh_position or 0,
    )
    selected = live.degraded_replica_hosts if free.keys() >= set(live.degraded_replica_hosts) else ()
    smaller = live.smaller
    layout = ahead[0].next_layout if ahead else None
    is_full = layout is not None and len(ahead) == layout.ranks
    if may_change and is_full and all(get_ready_standby(draft, host, layout) for host in ahead):
        selected = tuple(host.number for host in ahead)
        smaller = layout
    if not selected or len(taken) + len(selected) > draft.job.target:
        return (), None
    return selected, smaller
