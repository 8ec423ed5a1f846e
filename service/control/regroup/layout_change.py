"""Live resharding: changing a running job's parallelism without a restart.

Each host prepares a standby rank for the new layout, and any additional hosts are launched in advance. Once all are
ready, they receive the state from the live ranks. If that is not possible, the job checkpoints and restarts.
"""

from collections.abc import Callable, Container, Sequence
from dataclasses import replace
from datetime import timedelta

from service.control.lifecycle.draft import Draft
from service.control.policies.auto_layout import chosen
from service.control.policies.balance import shares_of
from service.control.policies.repartition import recut
from service.control.ranks.degraded_replica import give_up_preparing
from service.control.ranks.handover import is_of_leftovers
from service.control.ranks.joining import newcomers, refuse
from service.control.ranks.standby import prepared, prepares, preparing, why_refused, why_unready
from service.control.scheduling.allocate import Offer
from service.control.scheduling.degraded_layout import smaller
from service.control.spec.model import Layout
from service.control.state.job import Generation, GenerationState, Host, HostState, Job
from service.control.state.membership import differs, forms_grid
from service.control.state.observation import Reporting
from service.control.state.replicas import places_for, whole_replicas
from workers.messages.reason import Reason, in_ranks, kind_of
from workers.wire.reports import RankReport

UNDER_WAY = ("layout_prepared", "layout_waits")
"""Message codes of a running job with a pending layout change."""


def change_layout(draft: Draft, staying: Sequence[int], offer: Offer, secret: Callable[[], str]) -> Reason | None:
    """Advance a running job toward its target layout. Return why it must checkpoint and restart, or None."""
    _take_same(draft)
    aimed = _aim(draft.job, len(_there(draft)) + len(offer.nodes))
    job = aimed or chosen(draft, len(offer.nodes)) or recut(draft)
    wish = None if job is None else job.spec.layout
    _drop_others(draft, wish)
    if job is None or wish is None or _is_refused(draft, wish):
        if kind_of(draft.job.reason) in UNDER_WAY:
            draft.job = replace(draft.job, reason=Reason.of("in_training", ranks=in_ranks(len(staying))))
        return None
    if any(isinstance(here := draft.seen.host(number), Reporting) and not here.report.can_prepare
           for number in staying):  # fmt: skip
        return Reason.of("layout_on_npus" if draft.job.spec.resources.npu else "layout_unknown")
    if (ended := _ended(draft)) is not None:
        host, why = ended
        if aimed is None:  # an automatic change must never cost a step
            _refuse(draft, wish, why)
            return None
        return Reason.of("standby_ended", host=host, why=why)
    each = job.spec.layout.ranks
    most = min(job.target, job.spec.busy_ranks) // each * each
    there = sorted(_there(draft), key=lambda host: host.is_ahead)[:most]
    there += _launch_ahead(draft, offer, there, most, wish)
    if len(there) < max(job.least, each):
        if offer.text:  # otherwise the missing capacity is computed in the next iteration
            draft.explain("LAYOUT", Reason.of("layout_waits", missing=most - len(there), room=offer.text))
        return None
    whole = len(there) // each * each
    draft.explain("LAYOUT", Reason.of("layout_prepared", ranks=in_ranks(whole)))
    _deal_seats(draft, [host.number for host in there[:whole]], wish)
    return _hand_over(draft, job, secret)


def _take_same(draft: Draft) -> None:
    """Adopt a requested layout that needs no resharding, such as one that pins the automatic choice."""
    job, now = draft.job, draft.job.spec.layout
    if job.desired_layout is None or not job.wishes_other_layout or job.whole is not None:
        return
    wish = job.desired_layout.model_copy(update={"speeds": job.desired_layout.speeds or now.speeds})
    if wish.told == now.told:
        draft.job = replace(job, spec=job.spec.in_layout(wish))
        draft.generation = replace(draft.live, layout=wish)


def _there(draft: Draft) -> list[Host]:
    """Return the hosts eligible for the new layout, including survivors of incomplete replicas."""
    return [host for host in draft.hosts if host.state is HostState.WANTED and not host.leaves]


def _aim(job: Job, ranks: int) -> Job | None:
    """Return the job in its target layout given `ranks` available ranks, or None if no change is due.

    A requested layout waits for capacity. A degraded job only moves to a layout that fits now.
    """
    if job.in_whole_layout() is job:
        return None
    whole = replace(job.in_whole_layout(), aim=None)
    if job.wishes_other_layout:
        return whole
    if whole.spec.layout == job.refused_layout:
        return None
    if ranks >= whole.least:
        return whole
    cut = smaller(whole, ranks)
    return cut if cut is not None and cut.spec.layout.ranks > job.spec.layout.ranks else None


def _drop_others(draft: Draft, wish: Layout | None) -> None:
    """Cancel standbys for any other layout. ranks/degraded_replica.py manages hosts outside full replicas."""
    draft.doom(*(host.number for host in draft.hosts if host.is_ahead and host.next_layout != wish))
    draft.hosts = tuple(
        host if host.next_layout in (None, wish) or (wish is None and host.number not in draft.live.whole)
        else prepares(draft, host, None) for host in draft.hosts
    )  # fmt: skip


def _is_refused(draft: Draft, wish: Layout) -> bool:
    """Reject the layout if a standby reports that the program does not support it. Return whether it was rejected."""
    for host in preparing(draft):
        if (why := why_refused(draft, host)) is not None:
            _refuse(draft, wish, why)
            return True
    return False


def _refuse(draft: Draft, wish: Layout, why: Reason) -> None:
    """Keep the current layout, and record the rejected one so that it is not retried."""
    draft.say("LAYOUT", Reason.of("layout_refused", why=why))
    draft.job = replace(draft.job, refused_layout=wish)
    _drop_others(draft, None)


def _ended(draft: Draft) -> tuple[int, Reason] | None:
    """Return a host whose standby has failed or timed out, and the reason.

    A failed host that was launched in advance is terminated and replaced instead.
    """
    limit = timedelta(seconds=draft.job.spec.limits.start)
    for host in preparing(draft):
        why = why_unready(draft, host)
        deadline = (host.next_since or draft.now) + limit
        if why is None and draft.now < deadline:
            draft.look_at(deadline)
            continue
        why = why or Reason.of("late")
        if not host.is_ahead:
            return host.number, why
        refuse(draft, host.number, why)
    return None


def _launch_ahead(draft: Draft, offer: Offer, there: Sequence[Host], most: int, wish: Layout) -> list[Host]:
    """Launch the additional hosts that the new layout needs, as far as capacity allows."""
    if len(there) >= most:
        return []
    if draft.job.not_before is not None and draft.job.backs_off(draft.now):
        draft.look_at(draft.job.not_before)
        return []
    nodes = offer.nodes[: most - len(there)]
    each = wish.ranks
    taken = places_for([host.node for host in there], (), each)
    return draft.launch(draft.live.number, places_for(nodes, taken, each), ahead=wish)


def _deal_seats(draft: Draft, numbers: Sequence[int], wish: Layout) -> None:
    """Distribute the new layout's seats evenly over these hosts, and clear the standbys of all others."""
    each = wish.ranks
    hosts = {host.number: host for host in draft.hosts if host.number in numbers}
    seats = dict[int, int]()
    is_recut = wish.even == draft.job.spec.layout.even  # speeds are per seat
    for host in sorted(hosts.values(), key=lambda host: not host.is_ahead):
        # Keep an existing standby, unless the loss of a host has made its seat oversubscribed.
        seat = host.seat if is_recut and host.next_seat is None else host.next_seat
        if seat is not None and [*seats.values()].count(seat) < len(numbers) // each:
            seats[host.number] = seat
    taken = [(hosts[number].node, seat) for number, seat in seats.items()]
    left = [host for host in hosts.values() if host.number not in seats]
    for node, seat in places_for([host.node for host in left], taken, each):
        host = next(host for host in left if host.node == node and host.number not in seats)
        seats[host.number] = seat
    draft.doom(*(number for number in numbers if hosts[number].is_ahead and hosts[number].next_seat != seats[number]))
    draft.hosts = tuple(
        prepares(draft, host, wish if host.number in seats else None, seats.get(host.number)) for host in draft.hosts
    )


def _hand_over(draft: Draft, job: Job, secret: Callable[[], str]) -> Reason | None:
    """Plan the generation in the new layout once all standbys are ready. Return any numeric mismatch."""
    hosts = sorted(preparing(draft), key=lambda host: (host.node, host.number))
    ready = {host.number: rank for host in hosts if (rank := prepared(draft, host, host.next_layout)) is not None}
    if len(ready) < len(hosts):
        return None
    for rank in ready.values():
        if (text := differs(job, rank)) is not None:
            return text
        job = replace(job, probe=job.probe | rank.probe)
    members = whole_replicas(ready, {host.number: host.next_seat or 0 for host in hosts}, job.spec.layout.ranks)
    if not members:
        return None  # a host with a duplicate seat was terminated: wait for its replacement
    others = {*newcomers(draft), *(host.number for host in hosts if host.is_ahead)}
    draft.doom(*(others - {*members}))
    leaving = tuple(number for number in draft.live.hosts if number in draft.wanted() and number not in members)
    why = _why(draft.job, job.spec.layout)
    draft.next = Generation(
        draft.next_number, GenerationState.PLANNED, members, why, draft.now, secret(),
        addresses=tuple(ready[number].address for number in members), is_in_place=True, leaving=leaving,
        shares=shares_of(job.spec, len(members)), layout=job.spec.layout,
        is_grid=forms_grid(members, draft.seen),
    )  # fmt: skip
    draft.say("REGROUP", Reason.of("planned", number=draft.next_number, why=why))
    return None


def give_up(draft: Draft, why: Reason) -> Reason | None:
    """Abort a failed handover.

    Return why the job must checkpoint and restart, or None if the current ranks continue training.
    """
    job, after, said = draft.job, draft.next, Reason.of("handover_failed", why=why)
    assert after is not None, "a handover is planned"
    if is_of_leftovers(draft):
        give_up_preparing(draft, said)
        return None
    if after.layout is None or job.layout_in(after) == job.layout_in(draft.live) or job.in_whole_layout() is not job:
        return said
    draft.close_next("SUPERSEDED", said)  # an automatic change must never cost a step
    _refuse(draft, after.layout, why)
    return None


def _why(job: Job, layout: Layout) -> Reason:
    """Return why a job changes to a layout."""
    if job.wishes_other_layout:
        return Reason.of("other_layout")
    if job.whole is not None:
        return Reason.of("larger_replica")
    if layout.even != job.spec.layout.even:
        return Reason.of("other_is_faster", layout=layout.in_words)
    return Reason.of("recut", speeds=layout.speeds or "")


def enter_layout(draft: Draft, after: Generation) -> None:
    """Switch the job and its hosts to the layout of a generation that has gone live."""
    ranks = [_trains(draft, host) for host in draft.hosts if host.number in after.hosts]
    draft.hosts = tuple(_in_next_seat(host, after.hosts) for host in draft.hosts)
    probe = {name: digest for rank in ranks if rank is not None for name, digest in rank.probe.items()}
    layout = draft.job.layout_in(after)
    is_cut = draft.job.whole is not None
    job = draft.job.in_whole_layout().cut_to(layout) if is_cut else draft.job.in_layout(layout)
    # A layout chosen automatically for the current ranks must not change the target rank count.
    is_kept = layout.ranks == draft.job.spec.layout.ranks or layout.choice == "auto"
    draft.job = replace(job, probe=probe, aim=draft.job.aim if is_kept else None)


def _in_next_seat(host: Host, members: Container[int]) -> Host:
    seat = host.next_seat if host.number in members and host.next_seat is not None else host.seat
    return replace(host, seat=seat, next_layout=None, next_seat=None, next_since=None, is_ahead=False)


def _trains(draft: Draft, host: Host) -> RankReport | None:
    """Return the report of a host's new rank, which is listed as a standby until the host sees it train."""
    match draft.seen.host(host.number):
        case Reporting(report):
            return report.rank if report.standby is None else report.standby.rank
        case _:
            return None
