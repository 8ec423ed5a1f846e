"""Elastic scale-up: launching and admitting ranks that join a running job.

A joining rank starts while the others train, and is admitted once it is ready and numerically compatible. It is
terminated if it times out or is no longer needed.

A replacement starts 0.2 seconds after the survivors' regroup is planned. It runs at low priority to protect them, for
at most five seconds to avoid starvation.
"""

from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime, timedelta

from service.control.health.node_faults import NodeFault, find_missing_feature, find_node_fault
from service.control.health.retries import choose_backoff
from service.control.lifecycle.draft import Draft
from service.control.lifecycle.exclusions import (
    describe_capacity,
    exclude_nodes,
    locate,
)
from service.control.lifecycle.startup import get_startup_deadline
from service.control.ranks.standby import get_ready_standby
from service.control.scheduling.claims import Offer
from service.control.state.features import find_missing_support
from service.control.state.job import Host, Phase
from service.control.state.membership import (
    MISMATCH_CODES,
    find_numeric_mismatch,
    get_failure_reason,
    get_rank_report,
)
from service.control.state.replicas import assign_mesh_positions
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, in_ranks, kind_of

REGROUP_COOLDOWN = timedelta(seconds=0.2)
"""Cooldown between a regroup's plan and the next launch. A starting rank occupies a core that the regroup needs."""
MAX_WAIT_FOR_JOIN = timedelta(seconds=30)
"""Timeout for a ready rank to act on a plan. After it, the rank is presumed stopped or unreachable."""


def joining_hosts(draft: Draft) -> tuple[int, ...]:
    """Return the wanted hosts outside any generation: new hosts, and survivors of an incomplete replica."""
    newest_plan = draft.next or draft.live
    known = {*newest_plan.hosts, *newest_plan.leaving, *draft.live.leaving}
    known |= {host.number for host in draft.hosts if host.is_ahead}  # those are built for another layout
    return tuple(number for number in draft.wanted_hosts() if number not in known)


def find_incomplete_replica_hosts(draft: Draft, here: Iterable[int], members: tuple[int, ...]) -> tuple[int, ...]:
    """Return the non-members that are kept until their replica is complete again."""
    if draft.job.spec.layout.ranks == 1:
        return ()
    others = [number for number in sorted(here) if number not in members and number not in draft.evicted()]
    if set(draft.live.degraded_replica_hosts) <= set(others):  # these are still training, and exit gracefully
        others = [number for number in others if number not in draft.live.degraded_replica_hosts]
    return tuple(others[: max(0, draft.job.target - len(members))])


def admit_joining_hosts(draft: Draft) -> tuple[int, ...]:
    """Return the joining hosts once all are ready, so that a single regroup admits them.

    Hosts that have failed, have timed out or have a different numeric class are terminated.
    """
    ready = []
    is_waiting = False
    rows = {host.number: host for host in draft.hosts}
    layout = draft.job.spec.layout
    for number in joining_hosts(draft):
        standby = get_ready_standby(draft, rows[number], layout)
        if standby is None and rows[number].mesh_position >= layout.ranks:
            continue  # it was in a degraded replica, and has no rank for a full one yet
        report = standby or get_rank_report(draft.seen, number)
        too_old = find_missing_support(draft.job, draft.seen, number)
        why = rows[number].leaves or too_old or get_failure_reason(draft.seen.host(number))
        # A joining rank is parked if it was part of a plan that never went live.
        if not why and report is not None and report.state in ("ready", "parked"):
            why = find_numeric_mismatch(draft.job, report)
            if why is None:
                ready.append(number)
                continue
        since = draft.start_timeout(_join_timeout_start(draft, rows[number]) or draft.now)
        deadline = get_startup_deadline(draft.job, since, [report])
        if why or not draft.awaits(deadline):
            reject_host(draft, number, why or Reason.of("late"))
        else:
            is_waiting = True
    return () if is_waiting else tuple(ready)


def _join_timeout_start(draft: Draft, host: Host) -> datetime | None:
    """Return the start of a host's join timeout: its launch or, for a survivor, the regroup that excluded it."""
    report = get_rank_report(draft.seen, host.number)
    is_survivor = report is not None and report.lived > 0
    return (draft.next or draft.live).planned_at if is_survivor else host.wanted_at


def drop_late_hosts(draft: Draft) -> None:
    """Terminate joining ranks that have their plan but do not start the rendezvous, since they block the others."""
    after = draft.next
    if after is None:
        return
    deadline = draft.start_timeout(after.planned_at) + MAX_WAIT_FOR_JOIN
    for number in after.hosts:
        report = get_rank_report(draft.seen, number)
        is_pending = number not in draft.live.hosts and report is not None and report.state == "ready"
        if is_pending and not draft.awaits(deadline):
            reject_host(draft, number, Reason.of("did_not_form", seconds=f"{MAX_WAIT_FOR_JOIN.total_seconds():g}"))


def reject_host(draft: Draft, number: int, why: str) -> None:
    """Terminate a joining host, exclude its node if that is the cause, and back off before launching another."""
    [host] = draft.select_hosts([number])
    draft.terminate(number)
    draft.emit("JOIN_FAILED", Reason.of("does_not_join", host=number, why=locate(draft, [host.node], why)))
    fault = find_missing_feature(draft.job, draft.seen, host) or find_node_fault(draft.job, draft.seen, host)
    if fault is None and kind_of(why) in MISMATCH_CODES:
        fault = NodeFault("probe", (host.node,), Reason.recognize(why))
    if fault is not None:
        exclude_nodes(draft, fault)
    # All hosts since the last successful join were also rejected, and each one extends the backoff.
    refused = number - max(draft.live.hosts) - 1
    wait = choose_backoff(draft.snapshot, "STARTUP", max(0, refused))
    draft.job = replace(draft.job, not_before=draft.now + wait)


def launch_joining_hosts(draft: Draft, offer: Offer) -> None:
    """Launch hosts up to the target rank count and the offered capacity. Terminate surplus joining hosts."""
    newest_plan = draft.next or draft.live
    evicted = draft.evicted()
    staying = [number for number in newest_plan.hosts if number in draft.wanted_hosts() and number not in evicted]
    joining = joining_hosts(draft)
    surplus = len(staying) + len(joining) - draft.job.target
    if surplus > 0:
        draft.terminate(*joining[max(0, len(joining) - surplus) :])
        return
    if surplus == 0:
        report_missing_capacity(draft, 0, offer)
        return
    if draft.awaits(_earliest_launch(draft)):
        return
    missing = -surplus
    nodes = draft.select_unused(offer.nodes)[:missing]
    if not nodes:
        report_missing_capacity(draft, missing, offer)
        return
    layout = draft.job.spec.layout
    taken = []
    for host in draft.select_hosts({*staying, *joining}):
        mesh_position = (host.next_mesh_position or 0) if host.next_layout == layout else host.mesh_position
        taken.append((host.node, mesh_position))
    vacated = [host.mesh_position for host in draft.select_hosts(evicted) if host.number in newest_plan.hosts]
    draft.launch(newest_plan.number, assign_mesh_positions(nodes, taken, layout.ranks, vacated))
    draft.emit("JOINING", Reason.of("joining", ranks=in_ranks(len(nodes)), others=len(staying)))


def _earliest_launch(draft: Draft) -> datetime:
    """Return the earliest launch time allowed by the failure backoff and the regroup cooldown."""
    times = [draft.job.not_before if draft.job.is_in_backoff(draft.now) else None]
    if draft.next is not None or draft.live.is_in_place:
        times.append((draft.next or draft.live).planned_at + REGROUP_COOLDOWN)
    return max((when for when in times if when is not None), default=draft.now)


def report_missing_capacity(draft: Draft, missing: int, offer: Offer) -> None:
    """Report missing capacity if an operator requested the ranks or the job is parked.

    Running below the spec's preferred rank count is not reported.
    """
    job = draft.job
    # The live generation of a parked job still lists its lost ranks.
    count = len(draft.wanted_hosts() & draft.live.hosts)
    have = in_ranks(count)
    is_parked = job.phase is Phase.REGROUPING and draft.next is None
    needs_ranks = job.desired_ranks is not None or is_parked
    if missing > 0 and needs_ranks:
        room = describe_capacity(draft, offer.text)
        reason = Reason.of(Code.MISSING, ranks=have, wanted=job.target, missing=missing, room=room)
        draft.explain("RESCALE", reason)
    elif kind_of(job.reason) == Code.MISSING:  # the missing ranks have joined or are no longer requested
        least = in_ranks(job.spec.min_ranks)
        reason = Reason.of("parked", count=count, least=least) if is_parked else Reason.of("in_training", ranks=have)
        draft.job = replace(job, reason=reason)
