"""Which waiting jobs can expect new workers, and therefore need not suspend a long job.

A long job yields only to shorten another job's wait. New workers do that too, without a checkpoint and a restart.

Only this rule waits for workers. Quotas, priorities, fair share and queue order are entitlements, so they apply at
once. The wait has a timeout, because a pod that Kubernetes cannot schedule is not reported as a failed launch.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta

from service.control.provisioning.plan import ProvisioningPlan

WORKER_TIMEOUT = timedelta(minutes=10)
"""How long a job waits for its workers. Not every failure is reported: an unschedulable pod just stays pending."""

AwaitingSince = Mapping[str, datetime]
"""When workers were first requested for each job."""


def track_awaiting(
    plan: ProvisioningPlan, waiting: Iterable[str], before: AwaitingSince, now: datetime
) -> AwaitingSince:
    """Return since when each job has waited for new workers without interruption."""

    def is_awaiting(job: str) -> bool:
        if (bottleneck := plan.bottlenecks.get(job)) is not None:
            return bottleneck == "workers"
        # The plan puts the job on a worker that has just joined, but the scheduler may give that one to another job.
        return job in before and bool(plan.new)

    return {job: min(before.get(job, now), now) for job in waiting if is_awaiting(job)}


def select_unserved(waiting: Iterable[str], since: AwaitingSince, now: datetime) -> frozenset[str]:
    """Return the waiting jobs for which no workers were requested, or whose workers are overdue."""
    return frozenset(job for job in waiting if job not in since or now - since[job] >= WORKER_TIMEOUT)
