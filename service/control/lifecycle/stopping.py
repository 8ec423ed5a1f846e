"""Orderly stops of a whole job: a user's pause, a suspension by the scheduler, and the end of `max_runtime`.

The ranks save a checkpoint and release their hosts, so none of these repeats a step or uses the retry budget.
"""

from dataclasses import replace
from datetime import datetime, timedelta

from service.control.lifecycle.draft import Draft
from service.control.lifecycle.ending import PAUSED, SUSPENDED, drain, paused_at
from service.control.scheduling.claims import Offer
from service.control.state.idle_time import Moment, get_time, set_time
from service.control.state.job import Job, Phase
from workers.common.messages.codes import Code
from workers.common.messages.reason import Json, Reason

TIMEOUT = "TIMEOUT"
"""Outcome and failure kind of a job that has reached its `max_runtime`."""


def accept_suspension(draft: Draft, offer: Offer) -> None:
    """Record the scheduler's decision to suspend the job. It stands until the job has released its hosts."""
    job = draft.job
    if offer.suspends and not job.is_suspended:
        interrupts_training = job.phase is not Phase.LAUNCHING
        suspensions = job.suspensions + 1 if interrupts_training else job.suspensions
        draft.job = replace(job, is_suspended=True, suspensions=suspensions)
        draft.emit(SUSPENDED, offer.why)


def find_stop_reason(draft: Draft) -> Reason | None:
    """Return why the job must stop, or None. Requeues the job for the end of its `max_runtime`."""
    job = draft.job
    if is_out_of_time(draft):
        return describe_timeout(job)
    if job.spec.max_runtime is not None:
        draft.requeue_at(draft.now + timedelta(seconds=job.spec.max_runtime - job.runtime_at(draft.now)))
    if job.desired_paused:
        return Reason.of("trial_pausing" if job.is_trial else "pausing")
    return Reason.of("suspending") if job.is_suspended else None


def end_stopped_generation(draft: Draft, otherwise: Reason) -> None:
    """End a generation whose ranks have stopped. `otherwise` explains a restart that was not a stop."""
    job = draft.job
    step = draft.committed_step
    is_starting = job.phase is Phase.LAUNCHING
    if is_out_of_time(draft):
        drain(draft, Phase.FAILED, TIMEOUT, describe_timeout(job), failure=build_timeout_failure(job))
    elif job.desired_paused:
        reason = Reason.of("paused_starting") if is_starting else describe_pause(draft, step)
        drain(draft, Phase.WAITING, PAUSED, reason)
    elif job.is_suspended:
        reason = Reason.of("suspended_starting") if is_starting else Reason.of("suspended", step=step)
        drain(draft, Phase.WAITING, SUSPENDED, reason, queued_at=draft.now)
    else:
        drain(draft, Phase.WAITING, "RESCALE", otherwise)


def describe_pause(draft: Draft, step: int) -> Reason:
    """Return why a paused job waits. Only a job that Muster can resume is said to continue."""
    may_be_rerun = draft.job.spec.depends_on_ranks and not draft.snapshot.is_resumable
    if may_be_rerun and not draft.job.is_trial:
        return Reason.of(Code.SCRIPT_PAUSED, step=step)
    return paused_at(draft.job, step)


def exclude_downtime(draft: Draft) -> None:
    """Backdate the loss of ranks that went down with the whole cluster to the job's last update."""
    job = draft.job
    until = draft.snapshot.changed
    lost = draft.seen.displaced
    if until is None or not lost:
        return
    until = min(until, draft.now)
    draft.update_hosts(replace(host, lost_at=host.lost_at or until) for host in draft.select_hosts(lost))
    if job.started_at is not None and lost >= draft.wanted_hosts():
        draft.job = replace(job, runtime=job.runtime_at(until), started_at=None)
        _set_shutdown_time(draft, until)


def record_shutdown(draft: Draft) -> None:
    """Record an orderly shutdown of the service, so that the time until its next start does not lower the goodput."""
    generation = draft.generation
    is_affected = generation is not None and generation.outcome not in (PAUSED, SUSPENDED)
    if is_affected and draft.job.ending in (None, Phase.WAITING) and draft.seen.is_shutting_down:
        _set_shutdown_time(draft, draft.now)


def _set_shutdown_time(draft: Draft, time: datetime) -> None:
    if get_time(draft.live, Moment.SHUTDOWN) is None:
        draft.generation = set_time(draft.live, Moment.SHUTDOWN, time)


def is_out_of_time(draft: Draft) -> bool:
    """Return whether the job has used up its `max_runtime`."""
    limit = draft.job.spec.max_runtime
    return limit is not None and draft.job.runtime_at(draft.now) >= limit


def describe_timeout(job: Job) -> Reason:
    """Return the reason of a job that has used up its `max_runtime`."""
    seconds = f"{job.spec.max_runtime:g}"
    if not job.step:
        return Reason.of("max_runtime_too_short", seconds=seconds)
    if job.spec.is_tokenizing:  # it has no checkpoint to resume from
        return Reason.of("max_runtime_tokenizing", seconds=seconds, job=job.id)
    reason = Reason.of("max_runtime_reached", seconds=seconds, job=job.id)
    return Reason.of("if_script_resumes", advice=reason) if job.spec.is_plain_script else reason


def build_timeout_failure(job: Job) -> Json:
    """Return the failure record of a job that has used up its `max_runtime`."""
    return {"kind": TIMEOUT, "text": str(describe_timeout(job)), "step": job.step, "traceback": ""}
