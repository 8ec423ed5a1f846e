"""Graceful eviction of ranks, and checkpoint-and-release of a whole job.

The scheduler, an operator request, a node drain or SIGTERM marks a host for eviction. The host exits as soon as enough
other ranks are available. If no replacement can start, or the job is stopped or has been parked for `limits.park_for`
seconds, all ranks save a checkpoint and release their hosts.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta

from service.control.lifecycle.draft import Draft
from service.control.lifecycle.stopping import end_stopped_generation, find_stop_reason
from service.control.ranks.degraded_replica import get_available_positions
from service.control.ranks.joining import joining_hosts
from service.control.scheduling.claims import Offer
from service.control.state.job import Generation, Host
from service.control.state.membership import get_host_report, get_last_report, get_rank_report
from service.control.state.observation import Notice, Starting
from service.control.state.replicas import group_replicas, has_full_state
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, in_ranks

SAVE_BEFORE_DEADLINE = timedelta(seconds=10)
"""Lead time before an eviction deadline at which an indispensable rank saves a checkpoint."""


def mark_evictions(draft: Draft) -> bool:
    """Mark the hosts that have an eviction request or notice. Return whether any mark is new."""
    before = draft.hosts
    for host in draft.hosts:
        notice = _find_notice(draft, host.number) if host.number in draft.wanted_hosts() else None
        if notice is None:
            continue
        if host.leaves and not _is_sooner(notice, host):
            continue
        draft.mark_for_eviction(host.number, notice)
        reason = Reason.of("newcomer_leaves", host=host.number, why=notice.why)
        if host.number in draft.live.hosts:
            rank = draft.live.hosts.index(host.number)
            reason = Reason.of("is_to_leave", rank=rank, host=host.number, why=notice.why)
        draft.emit("LEAVE", reason)
    return draft.hosts != before


def _find_notice(draft: Draft, number: int) -> Notice | None:
    """Return the host's eviction notice with the earliest deadline, or None."""
    report = get_rank_report(draft.seen, number)
    notices = [draft.seen.notices[number]] if number in draft.seen.notices else []
    if report is not None and report.notice:
        # A signal carries no deadline, so `limits.notice` supplies one.
        deadline = draft.now + timedelta(seconds=draft.job.spec.limits.notice)
        notices.append(Notice(Reason.recognize(report.notice), deadline))
    if number in draft.job.desired_leaving:
        notices.append(Notice(Reason.of("operator_asks")))
    return min(notices, key=lambda notice: (notice.by is None, notice.by or draft.now), default=None)


def _is_sooner(notice: Notice, host: Host) -> bool:
    """Return whether the notice moves the host's eviction deadline earlier."""
    if notice.by is None:
        return False
    return host.leaves_by is None or notice.by < host.leaves_by


def finish_evictions(draft: Draft) -> None:
    """Terminate leaving hosts whose ranks have exited gracefully or exceeded the stop timeout."""
    since = draft.start_timeout(draft.live.live_at or draft.now)
    deadline = since + timedelta(seconds=draft.job.spec.limits.stop)
    for number in set(draft.live.leaving) & set(draft.wanted_hosts()):
        report = get_host_report(draft.seen, number)
        is_running = report is not None and report.rank.state != "stopped"
        is_unreported = isinstance(draft.seen.host(number), Starting)  # this controller may be new
        may_be_running = is_running or is_unreported
        if not may_be_running or not draft.awaits(deadline):
            draft.terminate(number)


def reason_to_close(
    draft: Draft, newest_plan: Generation, staying: Sequence[int], min_ranks: int, offer: Offer
) -> Reason | None:
    """Return why the ranks must checkpoint and release their hosts, or None. Once begun, this is not cancelled."""
    if newest_plan.is_closing:
        return newest_plan.why
    if draft.live.is_closing:
        return draft.live.why
    if (stop := find_stop_reason(draft)) is not None:
        return stop
    evicted = sorted(draft.evicted() & set(staying))
    are_all_evicted = bool(evicted) and len(evicted) == len(staying)
    if are_all_evicted and draft.job.spec.busy_ranks == 1:
        return Reason.of(Code.ONLY_RANK_LEAVES)
    if (late := _check_eviction_deadline(draft, evicted, len(staying), min_ranks)) is not None:
        return late
    joining = joining_hosts(draft)
    parked_at = draft.live.parked_at
    if parked_at is not None and draft.next is None and _count_usable(draft, {*staying, *joining}) < min_ranks:
        return _check_parking_timeout(draft, parked_at, staying, min_ranks)
    expects_replacement = joining or offer.nodes or draft.job.is_in_backoff(draft.now)
    return None if expects_replacement else _check_indispensable_hosts(draft, staying, evicted, min_ranks)


def _count_usable(draft: Draft, numbers: Iterable[int]) -> int:
    """Return how many of these hosts form full replicas."""
    return len(group_replicas(numbers, get_available_positions(draft), draft.job.spec.layout.ranks))


def _check_parking_timeout(draft: Draft, since: datetime, staying: Sequence[int], min_ranks: int) -> Reason | None:
    """Return a reason to checkpoint now if the job has been parked for `limits.park_for`."""
    limit = timedelta(seconds=draft.job.spec.limits.park_for)
    if draft.awaits(since + limit):
        return None
    count = len(staying) if len(staying) < min_ranks else _count_usable(draft, staying)
    return Reason.of("parked_long", count=count, least=in_ranks(min_ranks), seconds=f"{limit.total_seconds():g}")


def _check_indispensable_hosts(
    draft: Draft, staying: Sequence[int], evicted: Sequence[int], min_ranks: int
) -> Reason | None:
    """Return why evicted hosts are indispensable when no replacement can start, or None."""
    if not evicted:
        return None
    ranks = ", ".join(str(draft.live.hosts.index(number)) for number in evicted if number in draft.live.hosts)
    replica_size = draft.job.spec.layout.ranks
    other_holders = (set(staying) & set(draft.live.hosts)) - set(evicted)
    if replica_size > 1 and not has_full_state(draft.hosts, other_holders, replica_size):
        return Reason.of("only_holders", ranks=ranks)
    if len(staying) - len(evicted) < min_ranks:
        return Reason.of(Code.NO_SUCCESSOR, ranks=ranks, least=min_ranks)
    return None


def _check_eviction_deadline(draft: Draft, evicted: Sequence[int], count: int, min_ranks: int) -> Reason | None:
    """Return a reason to checkpoint now if indispensable ranks are close to their eviction deadline."""
    if not evicted or count - len(evicted) >= max(1, min_ranks):
        return None
    times = [host.leaves_by for host in draft.hosts if host.number in evicted and host.leaves_by is not None]
    due = min(times, default=None)
    if due is None or draft.awaits(due - SAVE_BEFORE_DEADLINE):
        return None
    return Reason.of(Code.PLACES_GO, time=f"{due:%H:%M:%S}")


def release_hosts(draft: Draft) -> bool:
    """End a closing generation once its checkpoint is published. Return whether it ended."""
    reports = [get_last_report(draft.seen, number) for number in draft.live.hosts]
    if not draft.live.is_closing or not any(report is not None and report.state == "stopped" for report in reports):
        return False
    # A rank stops only after it has seen the checkpoint published: one that stopped is enough.
    reason = Reason.of("saved_and_waits", why=draft.live.why, step=draft.committed_step)
    if draft.job.spec.is_tokenizing:  # it saves no checkpoint
        reason = Reason.of("tokenizing_waits", why=draft.live.why)
    elif draft.job.spec.is_plain_script:  # a CONTINUATION event follows, once its last records are stored
        reason = Reason.of("script_stopped", why=draft.live.why, step=draft.committed_step)
    end_stopped_generation(draft, reason)
    return True
