"""Monitoring of state handovers from the live ranks to a planned generation.

A handover is needed when the layout changes or the sole holder of a partition leaves. The live ranks send the state,
and keep their copy until the new ranks are training.
"""

from dataclasses import replace
from datetime import timedelta

from service.control.lifecycle.draft import Draft
from service.control.ranks.standby import get_unready_reason, hosts_to_promote
from service.control.state.job import Generation
from service.control.state.membership import get_failure_reason, get_rank_report
from service.control.state.replicas import needs_handover
from workers.common.messages.reason import Reason
from workers.common.wire.reports import IN_STEPS, RankReport


def is_handover(draft: Draft) -> bool:
    """Return whether the planned generation needs a state handover, or promotes standby ranks."""
    after = draft.next
    if after is None:
        return False
    return needs_handover(draft.job, draft.hosts, draft.live, after) or bool(hosts_to_promote(draft, after))


def affects_only_survivors(draft: Draft) -> bool:
    """Return whether only hosts of an incomplete replica switch ranks, so that the others can continue alone."""
    after = draft.next
    return after is not None and after.layout == draft.live.layout and bool(hosts_to_promote(draft, after))


def failed_handover(draft: Draft) -> Reason | None:
    """Return why the handover has failed, or None."""
    after = draft.next
    assert after is not None, "a handover is planned"
    failures = [get_failure_reason(draft.seen.host(number)) for number in after.hosts if number not in draft.live.hosts]
    failures += [_find_abort_reason(rank, after) for rank in _list_rank_reports(draft)]
    failures += [get_unready_reason(draft, host) for host in hosts_to_promote(draft, after)]
    if _has_timed_out(draft, after):
        failures.append(Reason.of("handover_timeout"))
    return next((text for text in failures if text is not None), None)


def _has_timed_out(draft: Draft, after: Generation) -> bool:
    """Start or check the transfer's timeout. It excludes the last step, which is left to hang detection."""
    ranks = filter(None, (get_rank_report(draft.seen, number) for number in draft.live.hosts))
    is_in_last_step = any(rank.state in IN_STEPS and rank.generation == draft.live.number for rank in ranks)
    if is_in_last_step:
        return False
    since = after.symptom_at or draft.now
    draft.next = replace(after, symptom_at=since)
    return not draft.awaits(since + timedelta(seconds=draft.job.spec.limits.step))


def has_lost_peer(draft: Draft) -> bool:
    """Return whether a rank reports that it lost a peer during the handover."""
    after = draft.next
    return after is not None and any(_find_abort_reason(rank, after) is not None for rank in _list_rank_reports(draft))


def _list_rank_reports(draft: Draft) -> list[RankReport]:
    """Return the reports of all ranks in the handover, including standbys."""
    numbers = {*draft.live.hosts, *(draft.next.hosts if draft.next is not None else ())}
    reports = draft.seen.reports(sorted(numbers))
    return [report.rank for report in reports] + [report.standby.rank for report in reports if report.standby]


def _find_abort_reason(rank: RankReport, after: Generation) -> Reason | None:
    if rank.state == "parked" and rank.generation == after.number and rank.lost is not None:
        return Reason.recognize(rank.lost.why)
    return None
