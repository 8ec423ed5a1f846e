"""The cost-benefit gate shared by autoscaling, load balancing, repartitioning and automatic parallelism.

A policy waits for the stabilization window, then submits a `Proposal`. The gate accepts it if the relative gain is
large enough and the time saved over the remaining steps is at least `MIN_SAVED_PER_STALL` times the stall that the
change causes.
"""

from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import Enum, auto
from statistics import median

from service.control.lifecycle.draft import Draft
from service.control.ranks.joining import joining_hosts
from service.control.ranks.standby import would_start_other_release
from service.control.state.job import Job, Phase
from workers.common.wire.features import Feature

ASSUMED_STALL_SECONDS = 1.0
"""Stall per change, until the job has measured one."""
MIN_SAVED_PER_STALL = 4
"""Required ratio of time saved to stall. It leaves a margin because most changes are eventually reverted."""
MIN_REBALANCE_GAIN = 0.1
"""Minimum gain for moving work between the existing ranks. Other changes use `scaling.least_gain`."""
MIN_EVALUATION_INTERVAL = timedelta(seconds=1)
MIN_STEPS_MEASURED = 20
"""Minimum number of steps for using a generation's throughput."""


class GateDecision(Enum):
    """The gate's decision on a proposal."""

    ACCEPTED = auto()
    GAIN_TOO_SMALL = auto()
    STALL_TOO_COSTLY = auto()


@dataclass(frozen=True, slots=True)
class Proposal:
    """A change that shortens some work from `before` to `after` seconds."""

    before: float
    after: float
    repeats_per_step: float = 1.0
    delay_steps: float = 0.0
    """Steps that complete before the change takes effect."""
    is_rebalance: bool = False

    @property
    def gain(self) -> float:
        """The relative reduction in time."""
        return 1 - self.after / self.before

    def estimate_savings(self, job: Job) -> float:
        """Return the seconds saved over the job's remaining steps."""
        steps = max(0.0, job.steps_total - job.step - self.delay_steps)
        return steps * (self.before - self.after) * self.repeats_per_step


def evaluate_proposal(job: Job, proposal: Proposal, stall: float) -> GateDecision:
    """Apply the gain and cost thresholds to a change that stalls training for `stall` seconds."""
    if proposal.is_rebalance:  # compare times: for 10 s -> 9 s, `gain` rounds to just below 0.1
        has_gain = proposal.after <= proposal.before * (1 - MIN_REBALANCE_GAIN)
    else:
        has_gain = proposal.gain >= job.spec.scaling.least_gain
    if not has_gain:
        return GateDecision.GAIN_TOO_SMALL
    pays_off = proposal.estimate_savings(job) >= MIN_SAVED_PER_STALL * stall
    return GateDecision.ACCEPTED if pays_off else GateDecision.STALL_TOO_COSTLY


def is_accepted(draft: Draft, proposal: Proposal) -> bool:
    """Return whether a proposal passes the gate at the job's typical stall."""
    return evaluate_proposal(draft.job, proposal, estimate_stall(draft)) is GateDecision.ACCEPTED


def estimate_stall(draft: Draft) -> float:
    """Return the median stall of the job's in-place changes, in seconds."""
    stalls = [item.stall for item in draft.snapshot.generation_speeds if item.stall > 0]
    return median(stalls or [ASSUMED_STALL_SECONDS])


def is_steady(draft: Draft) -> bool:
    """Return whether the job is training, with no planned generation and no joining ranks."""
    return draft.job.phase is Phase.RUNNING and draft.next is None and not joining_hosts(draft)


def can_reshard(draft: Draft) -> bool:
    """Return whether the job is steady and all its hosts support standby ranks."""
    if not is_steady(draft) or would_start_other_release(draft):
        return False
    return draft.seen.all_support(draft.live.hosts, Feature.STANDBY)


def has_stabilized(draft: Draft, since: datetime | None) -> bool:
    """Return whether the stabilization window (`scaling.patience`) has elapsed. If not, requeue the job for its end."""
    return not draft.awaits((since or draft.now) + timedelta(seconds=draft.job.spec.scaling.patience))


def schedule_reevaluation(draft: Draft) -> None:
    """Requeue the job after another stabilization window."""
    draft.requeue_at(draft.now + max(MIN_EVALUATION_INTERVAL, timedelta(seconds=draft.job.spec.scaling.patience)))
