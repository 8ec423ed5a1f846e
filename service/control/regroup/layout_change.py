"""How does a job that trains come to another layout, while it goes on?

Pure. Beside its rank each host prepares another one, a standby, for the layout that was asked for; hosts that are
needed besides start ahead of it. Once all are ready, they take over the state. Where that cannot be, the reason is
returned, and the job saves and starts anew. This module must not plan other generations.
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
from service.control.spec.sections import Layout
from service.control.state.job import Generation, Host, Job, Json
from service.control.state.membership import differs, forms_grid
from service.control.state.observation import Reporting
from service.control.state.phases import GenerationState, HostState
from service.control.state.replicas import places_for, whole_replicas
from workers.messages.reason import Reason, in_ranks, kind_of
from workers.wire.reports import RankReport

UNDER_WAY = ("layout_prepared", "layout_waits")
"""The kinds of reason (reason.py) of a job that trains, and is to take another layout."""


def change_layout(draft: Draft, staying: Sequence[int], offer: Offer, secret: Callable[[], str]) -> Reason | None:
    """Bring a job that trains nearer to the layout that it is to have.

    Return why it must save and start anew for that, or None.
    """
    _take_same(draft)
    aimed = _aim(draft.job, len(_there(draft)) + len(offer.nodes))
    job = aimed or chosen(draft, len(offer.nodes)) or recut(draft)
    wish = None if job is None else job.spec.layout.model_dump(mode="json")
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
        if aimed is None:  # what nobody asked for costs no step
            _refuse(draft, wish, why)
            return None
        return Reason.of("standby_ended", host=host, why=why)
    each = job.spec.layout.ranks
    most = min(job.target, job.spec.busy_ranks) // each * each
    there = sorted(_there(draft), key=lambda host: host.is_ahead)[:most]
    there += _launch_ahead(draft, offer, there, most, wish)
    if len(there) < max(job.least, each):
        if offer.text:  # else the room for what it lacks is counted in the next turn
            draft.explain("LAYOUT", Reason.of("layout_waits", missing=most - len(there), room=offer.text))
        return None
    whole = len(there) // each * each
    draft.explain("LAYOUT", Reason.of("layout_prepared", ranks=in_ranks(whole)))
    _deal_seats(draft, [host.number for host in there[:whole]], wish)
    return _hand_over(draft, job, secret)


def _take_same(draft: Draft) -> None:
    """Note a layout that was asked for and is the same for the ranks, as when what Muster chose is to stay."""
    job, now = draft.job, draft.job.spec.layout
    if not job.wishes_other_layout or job.whole is not None:
        return
    wish = Layout.model_validate(job.desired_layout)
    wish = wish.model_copy(update={"speeds": wish.speeds or now.speeds})
    if wish.told == now.told:
        draft.job = replace(job, spec=job.spec.in_layout(wish))
        draft.generation = replace(draft.live, layout=wish.model_dump(mode="json"))


def _there(draft: Draft) -> list[Host]:
    """Return the hosts that may have a rank in the layout to come, also those that wait for partners."""
    return [host for host in draft.hosts if host.state is HostState.WANTED and not host.leaves]


def _aim(job: Job, ranks: int) -> Job | None:
    """Return the job in the layout that it is to have, given so many ranks; None if it has that.

    What was asked for is waited for. One that is cut smaller, for lack of room, only goes on to what there is room for.
    """
    if job.in_whole_layout() is job:
        return None
    whole = replace(job.in_whole_layout(), aim=None)
    if job.wishes_other_layout:
        return whole
    if whole.spec.layout.model_dump(mode="json") == job.refused_layout:
        return None
    if ranks >= whole.least:
        return whole
    cut = smaller(whole, ranks)
    return cut if cut is not None and cut.spec.layout.ranks > job.spec.layout.ranks else None


def _drop_others(draft: Draft, wish: Json | None) -> None:
    """End what hosts prepare for another layout than this one; those outside of whole replicas: see leftovers.py."""
    draft.doom(*(host.number for host in draft.hosts if host.is_ahead and host.next_layout != wish))
    draft.hosts = tuple(
        host if host.next_layout in (None, wish) or (wish is None and host.number not in draft.live.whole)
        else prepares(draft, host, None) for host in draft.hosts
    )  # fmt: skip


def _is_refused(draft: Draft, wish: Json) -> bool:
    """Say whether the program cannot have this layout. The job then keeps the one that it has."""
    for host in preparing(draft):
        if (why := why_refused(draft, host)) is not None:
            _refuse(draft, wish, why)
            return True
    return False


def _refuse(draft: Draft, wish: Json, why: Reason) -> None:
    """Keep the layout that the job has, and do not try this one again."""
    draft.say("LAYOUT", Reason.of("layout_refused", why=why))
    draft.job = replace(draft.job, refused_layout=wish)
    _drop_others(draft, None)


def _ended(draft: Draft) -> tuple[int, Reason] | None:
    """Return a host that cannot prepare a rank beside its own, and why.

    One that is ahead is ended, and another one starts.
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


def _launch_ahead(draft: Draft, offer: Offer, there: Sequence[Host], most: int, wish: Json) -> list[Host]:
    """Start hosts for the layout to come, as many as are missing and there is room for."""
    if len(there) >= most:
        return []
    if draft.job.not_before is not None and draft.job.backs_off(draft.now):
        draft.look_at(draft.job.not_before)
        return []
    nodes = offer.nodes[: most - len(there)]
    each = Layout.model_validate(wish).ranks
    taken = places_for([host.node for host in there], (), each)
    return draft.launch(draft.live.number, places_for(nodes, taken, each), ahead=wish)


def _deal_seats(draft: Draft, numbers: Sequence[int], wish: Json) -> None:
    """Have each of these hosts prepare a seat of the layout, as many of them each seat; others prepare none."""
    each = Layout.model_validate(wish).ranks
    hosts = {host.number: host for host in draft.hosts if host.number in numbers}
    seats = dict[int, int]()
    is_recut = Layout.model_validate(wish).even == draft.job.spec.layout.even  # by the speeds of ranks in their seats
    for host in sorted(hosts.values(), key=lambda host: not host.is_ahead):
        # What is prepared is kept, unless others of that seat are enough since some host was lost.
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
    """Plan the generation in the new layout once all its ranks are ready; return why one of them may not be in it."""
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
        return None  # one that had the place of another was ended: the next one starts
    others = {*newcomers(draft), *(host.number for host in hosts if host.is_ahead)}
    draft.doom(*(others - {*members}))
    leaving = tuple(number for number in draft.live.hosts if number in draft.wanted() and number not in members)
    why = _why(draft.job, job.spec.layout)
    draft.next = Generation(
        draft.next_number, GenerationState.PLANNED, members, why, draft.now, secret(),
        addresses=tuple(ready[number].address for number in members), is_in_place=True, leaving=leaving,
        shares=shares_of(job.spec, len(members)), layout=job.spec.layout.model_dump(mode="json"),
        is_grid=forms_grid(members, draft.seen),
    )  # fmt: skip
    draft.say("REGROUP", Reason.of("planned", number=draft.next_number, why=why))
    return None


def give_up(draft: Draft, why: Reason) -> Reason | None:
    """Give up a planned generation whose ranks do not take over the state.

    Return why the job must save and start anew, or None if the ranks before them train on.
    """
    job, after, said = draft.job, draft.next, Reason.of("handover_failed", why=why)
    assert after is not None, "a handover is planned"
    if is_of_leftovers(draft):
        give_up_preparing(draft, said)
        return None
    if after.layout is None or job.layout_in(after) == job.layout_in(draft.live) or job.in_whole_layout() is not job:
        return said
    draft.close_next("SUPERSEDED", said)  # nobody asked for this layout, so it costs no step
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
    """Note that the job has the layout of a generation: its hosts' new ranks train."""
    ranks = [_trains(draft, host) for host in draft.hosts if host.number in after.hosts]
    draft.hosts = tuple(_in_next_seat(host, after.hosts) for host in draft.hosts)
    probe = {name: digest for rank in ranks if rank is not None for name, digest in rank.probe.items()}
    layout = draft.job.layout_in(after)
    is_cut = draft.job.whole is not None
    job = draft.job.in_whole_layout().cut_to(layout) if is_cut else draft.job.in_layout(layout)
    # What Muster chose for the ranks there are must not change how many these are.
    is_kept = layout.ranks == draft.job.spec.layout.ranks or layout.choice == "auto"
    draft.job = replace(job, probe=probe, aim=draft.job.aim if is_kept else None)


def _in_next_seat(host: Host, members: Container[int]) -> Host:
    seat = host.next_seat if host.number in members and host.next_seat is not None else host.seat
    return replace(host, seat=seat, next_layout=None, next_seat=None, next_since=None, is_ahead=False)


def _trains(draft: Draft, host: Host) -> RankReport | None:
    """Return the report of a host's new rank, which is a standby until the host hears that it trains."""
    match draft.seen.host(host.number):
        case Reporting(report):
            return report.rank if report.standby is None else report.standby.rank
        case _:
            return None
