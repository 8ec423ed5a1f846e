"""What do the hosts do whose replica lacks ranks, while there is no room for others?

Pure. They train on as a smaller replica, the last one of its generation, for which each prepares another rank beside
its own. Their seats there count from the number of a whole replica's on, so that nobody takes them for parts of one.
Once there is room for the missing ranks, they prepare ranks for a whole replica again. It must not plan generations.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from service.control.health.failure import delay
from service.control.lifecycle.draft import Draft
from service.control.ranks.standby import changing_over, prepared, prepares, preparing, why_refused
from service.control.scheduling.allocate import Offer
from service.control.scheduling.degraded_layout import cut_within
from service.control.spec.sections import Layout
from service.control.state.job import Generation, Host, Json
from service.control.state.phases import HostState, Phase
from workers.messages.reason import Reason, in_ranks

Seats = dict[int, tuple[Json, int]]
"""By host: the layout and the seat for which it is to prepare a rank."""


def prepare_leftovers(draft: Draft, offer: Offer) -> None:
    """Have the hosts outside of whole replicas prepare the ranks for which there is room."""
    job, layout = draft.job, draft.job.spec.layout
    is_calm = draft.next is None and job.phase is Phase.RUNNING and not job.backs_off(draft.now)
    is_calm &= not job.spec.resources.npu  # a host prepares no rank there
    if not is_calm or layout.ranks == 1 or job.whole is not None or job.spec.redundancy or draft.live.is_grid:
        return
    _note_refusal(draft)
    members = draft.live.whole
    others = [host for host in draft.hosts if host.state is HostState.WANTED and not host.leaves
              and not host.is_ahead and host.number not in members]  # fmt: skip
    copies = (len(others) + len(offer.nodes)) // layout.ranks
    seats = _in_whole(others, copies, layout) if copies else _in_smaller(draft, others)
    numbers = {host.number for host in others}
    draft.hosts = tuple(
        prepares(draft, host, *seats.get(host.number, (None, None))) if host.number in numbers else host
        for host in draft.hosts
    )


def _in_whole(others: Iterable[Host], copies: int, layout: Layout) -> Seats:
    """Return which of the hosts must change their seats, so that they make whole replicas with those to come."""
    wish, left = layout.model_dump(mode="json"), Counter(dict.fromkeys(range(layout.ranks), copies))
    found, without = Seats(), list[Host]()
    for host in others:
        if left[host.seat] > 0:
            left[host.seat] -= 1
        else:
            without.append(host)
    for host in sorted(without, key=lambda host: host.next_layout != wish):  # what is prepared is kept
        seat = host.next_seat if host.next_layout == wish and host.next_seat is not None else -1
        seat = seat if left[seat] > 0 else next((seat for seat in range(layout.ranks) if left[seat] > 0), -1)
        if seat >= 0:
            left[seat] -= 1
            found[host.number] = wish, seat
    return found


def _in_smaller(draft: Draft, others: list[Host]) -> Seats:
    """Return the seats of the hosts in a smaller replica; none if they have one, or cannot make one."""
    cut = cut_within(draft.job, len(others))
    copies = len(draft.live.whole) // draft.job.spec.layout.network
    if cut is None or copies >= draft.job.spec.shard_count:
        return {}
    wish, there = cut.model_dump(mode="json"), [host.number for host in others]
    if draft.live.smaller == wish and set(draft.live.rest) <= set(there):
        return {}
    return {number: (wish, seat) for seat, number in enumerate(there[: cut.ranks])}


def _note_refusal(draft: Draft) -> None:
    """Note that the program cannot be cut for so few ranks, if a host has found out."""
    whole = draft.job.spec.layout.model_dump(mode="json")
    for host in preparing(draft):
        if host.next_layout != whole and (why := why_refused(draft, host)) is not None:
            ranks = in_ranks(Layout.model_validate(host.next_layout).ranks)
            draft.say("LAYOUT", Reason.of("rest_refused", ranks=ranks, why=why))
            draft.job = replace(draft.job, refused_layout=host.next_layout)
            return


def seats_by_now(draft: Draft) -> dict[int, int]:
    """Return the seat that each host can take in a whole replica: that of its own rank, or of one that it has ready."""
    whole = draft.job.spec.layout.model_dump(mode="json")
    return {host.number: (host.next_seat or 0) if prepared(draft, host, whole) else host.seat for host in draft.hosts}


def take_seats(draft: Draft, after: Generation) -> None:
    """Note the seats of hosts that have come into a generation by a rank that they had prepared."""
    each, rest = draft.job.spec.layout.ranks, after.rest
    seats = {host.number: (host.next_seat or 0) + (each if host.number in rest else 0)
             for host in changing_over(draft, after)}  # fmt: skip
    draft.hosts = tuple(
        replace(prepares(draft, host, None), seat=seats[host.number]) if host.number in seats else host
        for host in draft.hosts
    )


def give_up_preparing(draft: Draft, why: Reason) -> None:
    """Go on without the ranks that were prepared: they have not come into their generation."""
    draft.say("JOIN_FAILED", why)
    draft.close_next("SUPERSEDED", why)
    draft.hosts = tuple(prepares(draft, host, None) for host in draft.hosts)
    wait = delay(draft.job.spec, "STARTUP", draft.snapshot.past)
    draft.job = replace(draft.job, not_before=draft.now + wait)


def rest_for(draft: Draft, members: Iterable[int], *, may_change: bool) -> tuple[tuple[int, ...], Json | None]:
    """Return the hosts of the smaller replica beside these members, and its layout; `may_change`: also a new one."""
    if draft.job.spec.layout.ranks == 1:  # in every turn of jobs with hundreds of ranks, too
        return (), None
    taken, live = set(members), draft.live
    free = {host.number: host for host in draft.hosts
            if host.state is HostState.WANTED and not host.leaves and host.number not in taken}  # fmt: skip
    whole = draft.job.spec.layout.model_dump(mode="json")
    ahead = sorted((host for host in free.values() if host.next_layout not in (None, whole) and not host.is_ahead),
                   key=lambda host: host.next_seat or 0)  # fmt: skip
    found, smaller = live.rest if free.keys() >= set(live.rest) else (), live.smaller
    is_full = bool(ahead) and len(ahead) == Layout.model_validate(ahead[0].next_layout).ranks
    if may_change and is_full and all(prepared(draft, host, ahead[0].next_layout) for host in ahead):
        found, smaller = tuple(host.number for host in ahead), ahead[0].next_layout
    return (found, smaller) if found and len(taken) + len(found) <= draft.job.target else ((), None)
