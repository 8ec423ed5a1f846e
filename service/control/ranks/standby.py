"""Assignment and readiness of the standby ranks that prepare a layout change.

A host prepares a standby for another layout or mesh position while its current rank trains. In graph mode this is a
second rank process. In blocks and eager mode it is a second partition within the same process, with the same address.
"""

from dataclasses import replace

from service.control.lifecycle.draft import Draft
from service.control.state.job import Generation, Host, HostState
from service.control.state.membership import get_exit_reason, get_failure_reason
from workers.common.messages.reason import Reason
from workers.common.spec.model import Layout
from workers.common.wire.reports import RankReport, Standby


def would_start_other_release(draft: Draft) -> bool:
    """Return whether a standby process would differ from its host's rank, because the node was upgraded in place."""
    installed = draft.seen.node_releases
    release = draft.job.rank_release
    if not installed or draft.job.spec.execution != "graph":
        return False
    return any(installed.get(host.node, release) != release for host in draft.select_hosts(draft.wanted_hosts()))


def standby_of(draft: Draft, host: Host) -> Standby | None:
    """Return the host's standby rank, once the host has started it."""
    assert host.next_layout is not None, "the host is assigned a standby"
    layout = host.next_layout.wire
    mesh_position = host.next_mesh_position or 0
    report = draft.seen.report(host.number)
    if report is None:
        return None
    if host.is_ahead:  # its only rank is built for the upcoming layout
        return Standby(layout, mesh_position, report.rank, report.exit)
    standby = report.standby
    if standby is None or (standby.layout, standby.mesh_position) != (layout, mesh_position):
        return None
    return standby


def get_ready_standby(draft: Draft, host: Host, layout: Layout | None) -> RankReport | None:
    """Return the report of the host's standby if it is ready for `layout`.

    A standby that is parked after an abandoned handover also counts as ready.
    """
    if layout is None or host.next_layout != layout:
        return None
    standby = standby_of(draft, host)
    if standby is None or standby.exit is not None or standby.rank.state not in ("ready", "parked"):
        return None
    return standby.rank


def hosts_with_standby(draft: Draft) -> list[Host]:
    """Return the hosts that are assigned a standby rank or were launched for an upcoming layout."""
    return [host for host in draft.hosts if host.next_layout is not None and host.state is HostState.WANTED]


def hosts_to_promote(draft: Draft, after: Generation) -> list[Host]:
    """Return the hosts that enter the generation with their standby ranks."""
    promoted = []
    for host in hosts_with_standby(draft):
        enters_full_replica = host.next_layout == after.layout and host.number in after.full_replica_hosts
        enters_degraded_replica = host.next_layout == after.smaller and host.number in after.degraded_replica_hosts
        if enters_full_replica or enters_degraded_replica:
            promoted.append(host)
    return promoted


def get_refusal_reason(draft: Draft, host: Host) -> Reason | None:
    """Return why the program does not support the standby's layout, or None."""
    standby = standby_of(draft, host)
    if standby is None or standby.rank.failure is None or standby.rank.failure.kind != "user":
        return None
    return Reason.recognize(standby.rank.failure.summary)


def get_unready_reason(draft: Draft, host: Host) -> Reason | None:
    """Return why the host's standby will never be ready, or None."""
    if host.is_ahead:
        return host.leaves or get_failure_reason(draft.seen.host(host.number))
    standby = standby_of(draft, host)
    return None if standby is None else get_exit_reason(standby.rank, standby.exit)


def assign_standby(draft: Draft, host: Host, layout: Layout | None, mesh_position: int | None = None) -> Host:
    """Return the host's row with a standby assigned, or with the assignment cleared if `layout` is None."""
    if host.is_ahead or (host.next_layout, host.next_mesh_position) == (layout, mesh_position):
        return host
    return replace(
        host, next_layout=layout, next_mesh_position=mesh_position, next_since=None if layout is None else draft.now
    )
