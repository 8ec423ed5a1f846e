"""Restart-based fault tolerance and rescaling for unmodified training scripts.

Membership is fixed within a script's generation, so one lost rank ends all ranks. On a rescale, pause or eviction, all
ranks save and stop. decide.py then restarts the job.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import timedelta

from service.control.health.failure import Cause, diagnose_hang, find_causes, select_most_severe
from service.control.health.hang import get_evidence, is_script_working
from service.control.health.retries import list_comparable_failures
from service.control.lifecycle.draft import Draft
from service.control.lifecycle.ending import emit_evidence, fail, reap_hosts
from service.control.lifecycle.exclusions import excuse_node_faults
from service.control.lifecycle.stalls import DEFAULT_STEP_TIMEOUT
from service.control.lifecycle.stopping import end_stopped_generation, find_stop_reason
from service.control.policies.gate import has_stabilized
from service.control.ranks.joining import report_missing_capacity
from service.control.ranks.leaving import mark_evictions
from service.control.ranks.releases import accept_move
from service.control.regroup.planning import plan_generation
from service.control.scheduling.claims import Offer
from service.control.state.membership import get_last_report
from service.control.state.observation import Reporting
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, in_ranks, is_repeat, kind_of
from workers.common.wire.reports import RESTART


def reconcile_script(draft: Draft, offer: Offer, secret: Callable[[], str]) -> None:
    """End a script's generation on a failure, hang, eviction, pause or rescale."""
    reap_hosts(draft)
    if restart_on_request(draft) or mark_evictions(draft):
        return
    _record_resume_step(draft)
    causes = find_causes(draft.live, draft.live.hosts, draft.seen) or _find_deadlock(draft)
    if causes:
        causes = excuse_node_faults(draft, causes)
        draft.record_faults(causes)
        cause = select_most_severe(causes.values(), list_comparable_failures(draft.snapshot))
        emit_evidence(draft, [other for other in causes.values() if not is_repeat(other.text, cause.text)])
        fail(draft, cause)
    elif draft.next is not None:
        # Ranks that do not save and stop in time are terminated. Steps since the latest checkpoint are redone.
        since = draft.start_timeout(draft.next.planned_at)
        if not draft.awaits(since + timedelta(seconds=draft.job.spec.limits.stop)):
            end_stopped_generation(draft, draft.next.why)
    elif reasons := list(_list_stop_reasons(draft, offer)):
        plan_generation(draft, draft.live.hosts, secret, Reason.all(reasons), is_closing=True)
    else:
        report_missing_capacity(draft, draft.job.target - len(draft.live.hosts), offer)


def restart_on_request(draft: Draft) -> bool:
    """End the generation if a rank has given up its checkpoint. Return whether it has ended.

    This is no failure, and neither are the errors that it causes in the other ranks. The ranks limit their requests.
    """
    failures = (report.rank.failure for report in draft.seen.reports(draft.live.hosts))
    request = next((each for each in failures if each is not None and each.kind == RESTART), None)
    if request is None or not draft.job.spec.is_plain_script:
        return False
    why = Reason.recognize(request.summary)
    if kind_of(why) == Code.HEARD_RESUME_RERUNNING:
        draft.emit("RERUN", why)
        draft.snapshot = replace(draft.snapshot, is_resumable=False)  # a pause may be pending
        why = Reason.of("script_restart_as_rerun")
    end_stopped_generation(draft, why)
    return True


def _record_resume_step(draft: Draft) -> None:
    """Record the resume step of a script that manages its own checkpoints, which its first step reveals."""
    report = get_last_report(draft.seen, draft.live.hosts[0])
    if report is not None and report.generation == draft.live.number and report.entered != draft.live.from_step:
        draft.generation = replace(draft.live, from_step=report.entered)
        if draft.job.spec.depends_on_ranks and not draft.live.is_closing:
            draft.explain(draft.job.phase.value, Reason.of("script_continues", step=report.entered))


def _find_deadlock(draft: Draft) -> dict[int, Cause]:
    """Report a deadlock once all ranks have stalled for `limits.step` seconds."""
    members = draft.live.hosts
    stuck = {}
    for number in members:
        observed = draft.seen.host(number)
        if not isinstance(observed, Reporting):
            continue
        evidence = get_evidence(observed.report, draft.seen)
        if evidence is not None and not evidence.is_early and not observed.report.rank.trouble:
            stuck[number] = evidence
    # A user who lowers `limits.step` wants an infinite loop to end sooner.
    is_working = draft.job.spec.limits.step >= DEFAULT_STEP_TIMEOUT and is_script_working(stuck, draft.seen)
    since = None
    if len(stuck) >= len(members) and not is_working:
        since = draft.live.symptom_at or draft.now
    if since != draft.live.symptom_at:
        draft.generation = replace(draft.live, symptom_at=since)
    if since is None or draft.awaits(since + timedelta(seconds=draft.job.spec.limits.step)):
        return {}
    return {number: diagnose_hang(members.index(number), each) for number, each in stuck.items()}


def _list_stop_reasons(draft: Draft, offer: Offer) -> Iterator[Reason]:
    """Yield why all ranks must save and stop."""
    job = draft.job
    live = draft.live
    if (stop := find_stop_reason(draft)) is not None:
        yield stop
    for host in draft.hosts:
        if host.leaves and host.number in live.hosts:
            yield Reason.of(Code.LEAVES, rank=live.hosts.index(host.number), why=host.leaves)
    if (move := accept_move(draft, offer)) is not None:
        yield move
    missing = job.target - len(live.hosts)
    if job.is_resizable:
        yield from _follow_capacity(draft, offer)
    elif missing < 0:
        yield Reason.of("less", ranks=in_ranks(-missing))
    elif 0 < missing <= len(offer.nodes) and (job.desired_ranks is not None or has_stabilized(draft, live.live_at)):
        # Wait for stable capacity, since each rescale costs a restart. Operator requests apply immediately.
        yield Reason.of("more", ranks=in_ranks(missing))


def _follow_capacity(draft: Draft, offer: Offer) -> Iterator[Reason]:
    """Yield why a tokenization job restarts on other ranks. A restart discards each rank's unfinished part."""
    have = len(draft.live.hosts)
    if offer.released:
        yield offer.why or Reason.of("less", ranks=in_ranks(len(offer.released)))
        return
    added = min(len(offer.nodes), draft.job.launch_limit - have)
    if added <= 0 or added < have * draft.job.spec.scaling.least_gain:
        return
    has_just_counted_parts = draft.snapshot.before is None and have <= draft.job.target
    has_progressed = draft.generation_steps >= have  # otherwise, nodes that arrive one by one could prevent progress
    is_worthwhile = draft.job.steps_total - draft.job.step > 2 * have
    if has_just_counted_parts or (has_progressed and is_worthwhile and has_stabilized(draft, draft.live.live_at)):
        yield Reason.of("more", ranks=in_ranks(added))
