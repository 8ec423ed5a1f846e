"""Retention decisions: when an ended job, or its intermediate checkpoints, are deleted.

Ages exclude gaps between housekeeping runs. An outage cannot be told from a forward clock jump, so neither counts.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Literal

from service.control.state.job import Phase
from workers.common.wire.protocol import LOG_MIB_PER_HOUR, PROFILE_EVENTS

KEEP_LABEL = "keep"
MAX_INTERVAL = timedelta(hours=3)
"""The most time between two housekeeping runs that counts toward an age."""
Gap = tuple[datetime, datetime]


@dataclass(frozen=True, slots=True)
class Rule:
    """Days from a job's end to its deletion, by final phase, and to the pruning of its checkpoints. None is never.

    The other fields override those of Limits, unless they are None.
    """

    succeeded_days: int | None = None
    failed_days: int | None = None
    cancelled_days: int | None = None
    checkpoint_days: int | None = None
    log_mib_per_hour: int | None = None
    profile_events: int | None = None

    @property
    def has_periods(self) -> bool:
        """Whether the rule deletes or prunes any job."""
        return any((self.succeeded_days, self.failed_days, self.cancelled_days, self.checkpoint_days))


@dataclass(frozen=True, slots=True)
class ClusterRule(Rule):
    """The cluster-wide rule, which also sets the limits of data that belongs to no job."""

    input_days: int | None = None
    delivery_days: int | None = None
    audit_days: int | None = None


@dataclass(frozen=True, slots=True)
class RetentionLimits:
    """The limits in effect for a team, with their defaults."""

    log_mib_per_hour: int = LOG_MIB_PER_HOUR
    profile_events: int = PROFILE_EVENTS
    input_days: int = 3
    """How long a bundle or an upload is kept while no job uses it."""
    delivery_days: int = 30
    """How long a finished webhook delivery is kept."""
    audit_days: int | None = None
    """How long an audit entry is kept. None is forever."""


@dataclass(frozen=True, slots=True)
class EndedJob:
    """What retention needs to know about a job that has ended."""

    id: str
    name: str
    team: str
    phase: Phase
    ended: datetime
    labels: frozenset[str] = frozenset()
    is_exporting: bool = False
    """Whether the export of its metrics to TensorBoard or MLflow is incomplete."""
    is_prunable: bool = False
    """Whether it has had several checkpoints, and has not been pruned."""


@dataclass(frozen=True, slots=True)
class RetentionDecision:
    """What to do with a job, and why."""

    action: Literal["keep", "prune", "delete"]
    reason: str


@dataclass(frozen=True, slots=True)
class RetentionClock:
    """The time of a housekeeping run, and the earlier intervals that do not count toward ages."""

    now: datetime
    gaps: Sequence[Gap] = ()

    def advance(self, now: datetime) -> "RetentionClock":
        """Return the clock of the next run. A backward jump removes the gaps that now lie in the future."""
        gaps = [*self.gaps, (self.now + MAX_INTERVAL, now)]
        return RetentionClock(now, tuple((start, min(end, now)) for start, end in gaps if start < now))

    def measure_age(self, since: datetime) -> timedelta:
        """Return the time since a moment, without the gaps."""
        skipped = (end - max(start, since) for start, end in self.gaps if end > since)
        return self.now - since - sum(skipped, timedelta())

    def find_cutoff(self, days: int) -> datetime:
        """Return the moment before which everything is older than this many days."""
        cutoff = self.now - timedelta(days=days)
        for start, end in reversed(self.gaps):
            if end > cutoff:
                cutoff -= end - start
        return cutoff


def decide_retention(job: EndedJob, rule: Rule, clock: RetentionClock) -> RetentionDecision:
    """Decide whether a rule deletes a job or prunes its checkpoints."""
    if KEEP_LABEL in job.labels:
        return RetentionDecision("keep", f"it has the label {KEEP_LABEL}")
    days = clock.measure_age(job.ended).days
    field = f"{job.phase.value.lower()}_days"
    if _has_expired(days, getattr(rule, field)) and not job.is_exporting:
        return RetentionDecision("delete", _describe_expiry(days, rule, field))
    if _has_expired(days, rule.checkpoint_days) and job.is_prunable:
        return RetentionDecision("prune", _describe_expiry(days, rule, "checkpoint_days"))
    return RetentionDecision(
        "keep", "its metrics export is incomplete" if job.is_exporting else "no retention period has passed"
    )


def _has_expired(days: int, period: int | None) -> bool:
    # The API rejects periods below one day. One that reaches the database otherwise must not delete everything.
    return period is not None and 1 <= period <= days


def _describe_expiry(days: int, rule: Rule, field: str) -> str:
    return f"its age is {days} d, and {field} is {getattr(rule, field)}"
