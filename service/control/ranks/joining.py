"""Which ranks join a job that trains already, and when?

Pure. A newcomer is a rank that starts beside the ranks that train. It joins once it is ready and computes the same bits
as they do; it is ended if it is too late, or not needed any more. This module must not plan generations.
"""

from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime, timedelta

from service.control.health.failure import delay
from service.control.lifecycle.draft import Draft
from service.control.ranks.standby import prepared
from service.control.scheduling.allocate import Offer
from service.control.state.job import Host
from service.control.state.membership import differs, report_of, why_gone
from service.control.state.phases import Phase
from service.control.state.replicas import places_for
from workers.messages.reason import Reason, in_ranks, kind_of

MISSING = "missing"
"""The kind of reason (reason.py) of a job that trains and waits for room for more ranks."""
REST_AFTER_REGROUP = timedelta(seconds=1)
"""No newcomer starts in the first second after a regroup: its start takes a core for seconds, which the others need."""
MAX_WAIT_FOR_JOIN = timedelta(seconds=30)
"""A ready rank takes up a plan at once: after this time it counts as stopped, or its node as away."""


def newcomers(draft: Draft) -> tuple[int, ...]:
    """Return the wanted hosts that are in no generation yet, or not any more, since their replica lost a rank."""
    newest_plan = draft.next or draft.live
    known = {*newest_plan.hosts, *newest_plan.leaving, *draft.live.leaving}
    known |= {host.number for host in draft.hosts if host.is_ahead}  # those are built for another layout
    return tuple(number for number in draft.wanted() if number not in known)


def waiting_for_partners(draft: Draft, here: Iterable[int], members: tuple[int, ...]) -> tuple[int, ...]:
    """Return the hosts that stay although they are no members: they wait until their replica is whole again."""
    if draft.job.spec.layout.ranks == 1:
        return ()
    others = [number for number in sorted(here) if number not in members and number not in draft.asked()]
    if set(draft.live.rest) <= set(others):  # these still train, and leave in order
        others = [number for number in others if number not in draft.live.rest]
    return tuple(others[: max(0, draft.job.target - len(members))])


def ready_newcomers(draft: Draft) -> tuple[int, ...]:
    """Return the newcomers that can join now; none while others still start, so that all join by one regroup.

    Newcomers that failed, are late, or are of another numeric class are ended.
    """
    ready, is_waiting = [], False
    limit = timedelta(seconds=draft.job.spec.limits.start)
    rows, each = {host.number: host for host in draft.hosts}, draft.job.spec.layout.ranks
    whole = draft.job.spec.layout.model_dump(mode="json")
    for number in newcomers(draft):
        ahead = prepared(draft, rows[number], whole)
        if ahead is None and rows[number].seat >= each:
            continue  # it was in a smaller replica, and is no part of a whole one yet
        report, why = ahead or report_of(draft.seen, number), rows[number].leaves or why_gone(draft.seen.host(number))
        # A parked newcomer should have joined by a plan that was never entered.
        if not why and report is not None and report.state in ("ready", "parked"):
            why = differs(draft.job, report)
            if why is None:
                ready.append(number)
                continue
        deadline = (_waited_for_since(draft, rows[number]) or draft.now) + limit
        if why or draft.now >= deadline:
            refuse(draft, number, why or Reason.of("late"))
        else:
            is_waiting = True
            draft.look_at(deadline)
    return () if is_waiting else tuple(ready)


def _waited_for_since(draft: Draft, host: Host) -> datetime | None:
    """Return since when a newcomer is expected: one that trained in a replica that lost a rank, since that was left."""
    report = report_of(draft.seen, host.number)
    return draft.live.planned_at if report is not None and report.lived > 0 else host.wanted_at


def drop_late_newcomers(draft: Draft) -> None:
    """End a newcomer that has its plan but does not begin to connect: the others would wait for it."""
    after = draft.next
    if after is None:
        return
    deadline = after.planned_at + MAX_WAIT_FOR_JOIN
    for number in after.hosts:
        report = report_of(draft.seen, number)
        if number in draft.live.hosts or report is None or report.state != "ready":
            continue
        if draft.now >= deadline:
            refuse(draft, number, Reason.of("did_not_form", seconds=f"{MAX_WAIT_FOR_JOIN.total_seconds():g}"))
        else:
            draft.look_at(deadline)


def refuse(draft: Draft, number: int, why: str) -> None:
    """End a newcomer, and let the next one wait a while."""
    draft.doom(number)
    draft.say("JOIN_FAILED", Reason.of("does_not_join", host=number, why=why))
    # Every newcomer since the last one that joined was refused too: each makes the wait longer.
    refused = number - max(draft.live.hosts) - 1
    wait = delay(draft.job.spec, "STARTUP", draft.snapshot.past, max(0, refused))
    draft.job = replace(draft.job, not_before=draft.now + wait)


def launch_newcomers(draft: Draft, offer: Offer) -> None:
    """Start as many newcomers as the job aims for and the offer has room for; end those that are too many."""
    newest_plan = draft.next or draft.live
    asked = draft.asked()
    staying = [number for number in newest_plan.hosts if number in draft.wanted() and number not in asked]
    coming = newcomers(draft)
    surplus = len(staying) + len(coming) - draft.job.target
    if surplus > 0:
        draft.doom(*coming[max(0, len(coming) - surplus) :])
        return
    if surplus == 0:
        tell_missing(draft, 0, offer)
        return
    settled = _settled_at(draft)
    if settled is not None and draft.now < settled:
        draft.look_at(settled)
        return
    nodes = offer.nodes[:-surplus]
    if not nodes:
        tell_missing(draft, -surplus, offer)
        return
    there = {*staying, *coming}
    wish = draft.job.spec.layout.model_dump(mode="json")
    taken = [(host.node, (host.next_seat or 0) if host.next_layout == wish else host.seat)
             for host in draft.hosts if host.number in there]  # fmt: skip
    draft.launch(newest_plan.number, places_for(nodes, taken, draft.job.spec.layout.ranks))
    draft.say("JOINING", Reason.of("joining", ranks=in_ranks(len(nodes)), others=len(staying)))


def _settled_at(draft: Draft) -> datetime | None:
    """Return when a newcomer may start: after the wait that follows a failure, and a while after a regroup."""
    times = [draft.job.not_before if draft.job.backs_off(draft.now) else None]
    if draft.next is not None:
        times.append(draft.next.planned_at + REST_AFTER_REGROUP)
    elif draft.live.is_in_place and draft.live.live_at is not None:
        times.append(draft.live.live_at + REST_AFTER_REGROUP)
    return max((when for when in times if when is not None), default=None)


def tell_missing(draft: Draft, missing: int, offer: Offer) -> None:
    """Tell the user for how many ranks room is missing, if an operator asked for them or the job is parked.

    A job that only has fewer ranks than its spec would like says nothing.
    """
    job, have = draft.job, in_ranks(len(draft.live.hosts))
    is_parked = job.phase is Phase.REGROUPING and draft.next is None
    if missing > 0 and (job.desired_ranks is not None or is_parked):
        reason = Reason.of(MISSING, ranks=have, wanted=job.target, missing=missing, room=offer.text)
        draft.explain("RESCALE", reason)
    elif kind_of(job.reason) == MISSING:  # the missing ranks came, or are not wished for any more
        draft.job = replace(job, reason=Reason.of("in_training", ranks=have))
