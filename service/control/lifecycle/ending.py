"""Generation shutdown on completion, cancellation or failure, and the job phase that follows."""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

import msgspec

from service.control.health.failure import (
    Cause,
    describe_peer_losses,
    find_causes,
    select_most_severe,
)
from service.control.health.nodes import UNREACHABLE
from service.control.health.retries import choose_backoff, describe_budget, is_last
from service.control.lifecycle.draft import Draft
from service.control.lifecycle.exclusions import excuse_node_faults
from service.control.state.job import GenerationState, Host, HostState, Job, Phase
from service.control.state.observation import Dead, HostSeen, Reporting
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, in_ranks
from workers.common.wire.reports import StepCounts

MAX_WAIT_FOR_CAUSE = timedelta(seconds=1)
MAX_EVIDENCE_CHARACTERS = 8000
"""Maximum length of a lost rank's stack trace and last output in an event."""
# Outcomes of a generation stopped by the user or the scheduler. They count neither as failures nor as stalls.
PAUSED = "PAUSED"
SUSPENDED = "SUSPENDED"


def finish_or_cancel(draft: Draft) -> bool:
    """End the generation if the job has finished or was cancelled. Return whether it is ending."""
    if draft.seen.result is not None:
        _finish(draft, draft.seen.result)
    elif draft.job.desired_run == "cancel":
        drain(draft, Phase.CANCELLED, "CANCELLED", describe_cancellation(draft, "cancelled"))
    elif any(report.rank.result is not None for report in draft.seen.reports(draft.live.hosts)):
        # A rank reports its result only after the end record is durable, so the next iteration will find the record.
        draft.requeue_at(draft.now)
    else:
        return False
    return True


def describe_cancellation(draft: Draft, code: str) -> Reason:
    """Return why the job's sweep has stopped it, or else the message with this code."""
    why = draft.snapshot.sweep_stop
    return Reason.of("trial_stopped", why=why) if why else Reason.of(code)


def handle_startup_failure(draft: Draft) -> bool:
    """End a generation whose startup failed. Return whether a failure is known or suspected."""
    causes = find_causes(draft.live, draft.live.hosts, draft.seen)
    if causes:
        causes = excuse_node_faults(draft, causes)
        draft.record_faults(causes)
        fail(draft, select_most_severe(causes.values(), draft.snapshot.past))
    elif (text := describe_peer_losses(draft.live, draft.seen)) is not None:
        _await_cause(draft, text)
    else:
        return False
    return True


def _finish(draft: Draft, result: Mapping[str, Any]) -> None:
    """End the generation of a completed job.

    Ranks that have not reported completion get a grace period to flush their last records to their hosts.
    """
    has_unfinished_rank = any(_may_report_result(draft.seen.host(number)) for number in draft.live.hosts)
    deadline = _grace_deadline(draft)
    if has_unfinished_rank and draft.awaits(deadline):
        return
    if (first := draft.seen.report(draft.live.hosts[0])) is not None:
        times = {name: value for name, value in first.rank.seconds.items() if name.startswith(("step_", "checkpoint_"))}
        draft.generation = replace(draft.live, seconds=draft.live.seconds | times)
    drain(draft, Phase.SUCCEEDED, "FINISHED", _describe_success(result), **result_of(result))


def _may_report_result(observed: HostSeen) -> bool:
    """Return whether a reachable host's rank still runs, and has not reported its result yet."""
    if not isinstance(observed, Reporting) or not observed.is_reachable:
        return False
    return observed.report.exit is None and observed.report.rank.result is None


def _describe_success(result: Mapping[str, Any]) -> Reason:
    """Say where the job ended, and how many of its steps it did not apply."""
    parts = [Reason.of("stopped_early", step=result["steps"])] if result.get("stopped_early") else []
    counts = msgspec.convert(result.get("step_counts") or {}, StepCounts)
    if counts.applied < counts.total:
        parts.append(counts.describe())
    if len(parts) > 1:
        return Reason.all(parts)
    return parts[0] if parts else Reason.of("done")


def _grace_deadline(draft: Draft) -> datetime:
    """Return the deadline for outstanding host reports, starting the grace period if necessary."""
    since = draft.live.symptom_at or draft.now
    draft.generation = replace(draft.live, symptom_at=since)
    return since + MAX_WAIT_FOR_CAUSE


def _await_cause(draft: Draft, text: Reason) -> None:
    """Wait briefly for the lost rank's host to report the root cause, and fail with the peers' symptoms otherwise."""
    if not draft.awaits(_grace_deadline(draft)):
        fail(draft, Cause("RANK_CRASH", Reason.of("no_cause", symptoms=text), -1))


def emit_evidence(draft: Draft, causes: Iterable[Cause]) -> None:
    """Add an event with the stack and the last lines of each lost rank."""
    for cause in causes:
        if evidence := cause.traceback.strip()[-MAX_EVIDENCE_CHARACTERS:]:
            draft.emit("EVIDENCE", Reason.of("evidence", why=cause.text, seen=evidence))


def fail(draft: Draft, cause: Cause) -> None:
    """Fail the generation. The job restarts if its retry budget allows."""
    job = draft.job
    before = draft.snapshot.before
    if cause.is_final and job.phase is Phase.LAUNCHING:
        if job.full_spec is not None:  # the job then waits for capacity, or starts with even fewer ranks
            reason = Reason.of("cut_refused", ranks=in_ranks(job.spec.layout.ranks), why=cause.text)
            _reject_layout(draft, job.in_full_layout(), reason)
            return
        if before and job.layout_in(before) != job.spec.layout:
            _reject_layout(draft, job.in_layout(job.layout_in(before)), Reason.of("layout_refused", why=cause.text))
            return
    failure = {"kind": cause.kind, "text": str(cause.text), "step": cause.step, "traceback": cause.traceback}
    counted = describe_budget(draft.snapshot, cause)
    emit_evidence(draft, [cause])
    if is_last(draft.snapshot, cause):
        reason = Reason.of("failed", outcome=cause.kind, why=cause.text)
        if not cause.is_final:
            reason = Reason.of("failed_last", outcome=cause.kind, why=cause.text, count=counted)
        drain(draft, Phase.FAILED, cause.kind, reason, cause, failure=failure)
    else:
        wait = choose_backoff(draft.snapshot, cause.kind)
        code = "script_restarting" if draft.job.spec.is_plain_script else "failed_again"  # it may be rerun from step 0
        reason = Reason.of(code, outcome=cause.kind, why=cause.text, count=counted)
        drain(draft, Phase.WAITING, cause.kind, reason, cause, not_before=draft.now + wait)


def _reject_layout(draft: Draft, fallback: Job, reason: Reason) -> None:
    """Record that the job's layout failed to start, and restart it in the layout of `fallback`."""
    draft.emit("LAYOUT", reason)
    refused = draft.job.spec.layout
    draft.job = fallback
    drain(draft, Phase.WAITING, "RESCALE", reason, refused_layout=refused)


def drain(
    draft: Draft, ending: Phase, outcome: str, reason: Reason, cause: Cause | None = None, **changes: Any
) -> None:
    """End the generation and its hosts; the job enters the phase `ending` once they are gone."""
    draft.close_next("SUPERSEDED", reason)
    draft.generation = replace(
        draft.live,
        state=GenerationState.ENDED,
        ended_at=draft.now,
        ended_step=draft.committed_step,
        outcome=outcome,
        cause=reason if cause is None else cause.text,
        seconds=draft.live.seconds | ({"cause_step": cause.step} if cause is not None else {}),
    )
    draft.terminate(*draft.wanted_hosts())
    draft.job = replace(draft.job, runtime=draft.job.runtime_at(draft.now), started_at=None)
    draft.move(Phase.DRAINING, reason, ending=ending, replaying_from=None, aim=None, room_since=None, **changes)


def paused_at(job: Job, step: int) -> Reason:
    """Return why a paused job waits."""
    return Reason.of("trial_paused" if job.is_trial else Code.PAUSED, step=step)


def finish_draining(draft: Draft) -> None:
    """Enter the phase that follows DRAINING, once every host is gone."""
    reap_hosts(draft)
    if any(host.state is not HostState.GONE for host in draft.hosts):
        return
    ending = draft.job.ending or Phase.WAITING
    if ending is Phase.WAITING and draft.job.desired_run == "cancel":
        draft.move(Phase.CANCELLED, describe_cancellation(draft, "cancelled"), ending=None)
    else:
        draft.move(ending, draft.job.reason, ending=None)


def reap_hosts(draft: Draft) -> None:
    """Mark terminated hosts as GONE, which releases their capacity."""
    draft.hosts = tuple(_reap_host(draft, host) if host.state is HostState.DOOMED else host for host in draft.hosts)


def _reap_host(draft: Draft, host: Host) -> Host:
    match draft.seen.host(host.number):
        case Dead(node_lost=True) | Dead(is_cleaned_up=True):
            return replace(host, state=HostState.GONE)
        case Dead(is_away=True):
            return _abandon_host(draft, host)
        case _:
            return host


def _abandon_host(draft: Draft, host: Host) -> Host:
    """Mark a host as GONE once termination has failed for `limits.lost_node` seconds.

    If its rank is still alive, the next generation's lineage seal fences off its checkpoints.
    """
    arguments = {"host": str(host.number), "seconds": f"{draft.job.spec.limits.lost_node:g}"}
    if host.fault != UNREACHABLE:  # also quarantines the node, so that the job does not restart there
        draft.emit("TROUBLE", Reason.of("node_away", **arguments))
        host = replace(host, fault=UNREACHABLE, lost_at=draft.now)
    if draft.awaits((host.lost_at or draft.now) + timedelta(seconds=draft.job.spec.limits.lost_node)):
        return host
    draft.emit("TROUBLE", Reason.of("node_given_up", **arguments))
    return replace(host, state=HostState.GONE)


def result_of(body: Mapping[str, Any]) -> dict[str, Any]:
    """Return the changes of a job's row that its end record implies."""
    return {"result": dict(body), "step": int(body["steps"]), "samples": int(body["samples"])}
