"""Enforcement of retention rules: find the jobs that are due, and delete them or prune their checkpoints."""

from collections.abc import Collection
from functools import partial

import structlog

from service.backend import Backend
from service.control.lifecycle.retention import (
    EndedJob,
    RetentionClock,
    RetentionDecision,
    RetentionLimits,
    decide_retention,
)
from service.errors import Conflict, NotFound
from service.housekeeping.deletion import Deleter
from service.store.job_state.retention import RetentionRules
from workers.common.storage.checkpoints.lineage import key
from workers.common.storage.checkpoints.verifying import find_intermediate

log = structlog.get_logger()


def find_due(
    back: Backend, rules: RetentionRules, teams: Collection[str], clock: RetentionClock
) -> list[tuple[EndedJob, RetentionDecision]]:
    """Return these teams' jobs that the rules delete or prune, in the order in which they ended."""
    jobs = back.cleanup.retention.list_ended([team for team in teams if rules.resolve(team).has_periods])
    decisions = [(job, decide_retention(job, rules.resolve(job.team), clock)) for job in jobs]
    return [(job, decision) for job, decision in decisions if decision.action != "keep"]


def apply_retention(back: Backend, clock: RetentionClock, job: EndedJob) -> None:
    """Delete or prune a job. The rule is read again, so that clearing it stops a run that is in progress."""
    decision = decide_retention(job, back.cleanup.retention.load_rules().resolve(job.team), clock)
    try:
        if decision.action == "delete":
            back.cleanup.delete_job(job.id, back.now(), decision.reason)
        elif decision.action == "prune":
            _prune_checkpoints(back, job.id, decision.reason)
    except (NotFound, Conflict) as error:  # another process was first, a drill needs the job, or it now has `keep`
        log.info("retention skipped a job", job=job.id, why=str(error))


def expire_records(back: Backend, clock: RetentionClock, limits: RetentionLimits) -> None:
    """Delete the finished webhook deliveries and the audit entries whose period has passed."""
    back.outbox.prune(clock.find_cutoff(limits.delivery_days))
    if limits.audit_days is not None:
        back.cleanup.expire_audit_log(clock.find_cutoff(limits.audit_days))


def _prune_checkpoints(back: Backend, job: str, reason: str) -> None:
    """Delete all but the latest intact and the best checkpoint. After a crash, the next run completes this."""
    rows = back.cleanup.checkpoints
    newest = max((row.number for row in rows.load(job) if not row.is_deleted), default=0)
    if newest and back.storage.size(key(job, newest)) is None:  # only its manifest names the best step
        log.warning("pruning waits for a missing checkpoint", job=job, key=key(job, newest))
        return
    numbers = find_intermediate(back.storage, job, partial(rows.mark, job))
    back.cleanup.retention.forget_checkpoints(job, numbers, back.now(), reason)
    deleter = Deleter(rows, back.storage)
    deleter.delete_superseded(job, numbers)
    deleter.delete_unpublished(job)
    back.cleanup.retention.mark_pruned(job)
