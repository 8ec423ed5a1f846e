"""Autoscaling: growth beyond `ranks.initial` for jobs that the elastic policy does not size.

It weighs the capacity that the scheduler offers against measured step, startup and stall times. ranks/joining.py and
ranks/leaving.py move the job toward the target.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from service.control.lifecycle.draft import Draft
from service.control.policies.gate import (
    MIN_EVALUATION_INTERVAL,
    MIN_STEPS_MEASURED,
    GateDecision,
    Proposal,
    estimate_stall,
    evaluate_proposal,
    has_stabilized,
    is_steady,
    schedule_reevaluation,
)
from service.control.scheduling.claims import Offer
from service.control.scheduling.speedup import StepDivision, estimate_startup, extrapolate_step_time
from service.control.state.job import Job, StepTime
from service.control.state.membership import get_rank_report
from workers.common.messages.reason import Reason, in_ranks


@dataclass(frozen=True, slots=True)
class Timings:
    """A job's measured timings, in seconds."""

    step: float
    """Current step time."""
    micro_batch: float
    """Time per micro-batch on the slowest rank."""
    stall: float
    """Stall caused by a rescale."""
    start: float
    """Startup time of a joining rank."""
    step_by_ranks: Mapping[int, float]
    """Step time at each other rank count that the job has used."""


@dataclass(frozen=True, slots=True)
class ScalingTarget:
    """A target rank count, with the rule that chose it and the reason."""

    ranks: int
    rule: str
    why: Reason


def autoscale(draft: Draft, offer: Offer) -> None:
    """Update the target rank count of an autoscaling job, and emit an event that explains the decision."""
    job = draft.job
    if offer.is_sized or not job.is_autoscaled:
        if (job.room_since, job.scaling) != (None, ""):
            draft.job = replace(job, room_since=None, scaling="")
        return
    members = draft.live.full_replica_hosts
    current_ranks = sum(not host.leaves and host.number in members for host in draft.hosts)
    if _can_rescale(draft, current_ranks):
        _evaluate_scaling(draft, offer, current_ranks)


def _can_rescale(draft: Draft, current_ranks: int) -> bool:
    """Return whether the job runs in its full layout, with no membership change or backoff in progress."""
    is_waiting = draft.job.is_in_backoff(draft.now) or draft.job.in_full_layout() is not draft.job
    return is_steady(draft) and current_ranks == len(draft.live.hosts) and not is_waiting


def _evaluate_scaling(draft: Draft, offer: Offer, current_ranks: int) -> None:
    job = draft.job
    if current_ranks < job.target:
        if not offer.nodes and current_ranks >= job.requested_ranks:
            why = Reason.of("room_lost", ranks=in_ranks(current_ranks))
            _set_target(draft, ScalingTarget(current_ranks, "room lost", why))
        return
    since = draft.live.live_at or draft.now
    measured = measure_timings(draft)
    # The step time of a shorter generation is not remembered, so the job would scale up again and again.
    is_long_enough = has_stabilized(draft, since) and draft.generation_steps >= MIN_STEPS_MEASURED
    if is_long_enough and measured and current_ranks > job.requested_ranks:
        smaller = propose_scale_down(job, current_ranks, measured)
        if smaller is not None:
            _set_target(draft, smaller)
            return
    max_ranks = min(job.spec.max_ranks, current_ranks + len(offer.nodes))
    if max_ranks <= current_ranks:
        if job.room_since is not None:
            draft.job = replace(job, room_since=None)
        return
    if job.room_since is None:
        draft.job = replace(job, room_since=draft.now)
    if not has_stabilized(draft, max(draft.job.room_since or draft.now, since)):
        return
    if measured is None:
        draft.requeue_at(draft.now + MIN_EVALUATION_INTERVAL)
    else:
        _set_target(draft, propose_scale_up(job, current_ranks, max_ranks, measured))


def _set_target(draft: Draft, target: ScalingTarget) -> None:
    """Store the target and emit an event, once per rule. A rejected scale-up is reevaluated later."""
    job = draft.job
    is_change = target.ranks != job.target
    if is_change or target.rule != job.scaling:
        draft.emit("SCALING", target.why)
    aim = target.ranks if target.ranks != job.requested_ranks else None
    draft.job = replace(job, aim=aim, scaling=target.rule, room_since=None if is_change else draft.now)
    if not is_change:
        schedule_reevaluation(draft)


def measure_timings(draft: Draft) -> Timings | None:
    """Collect step times from the live ranks and rescale costs from the history; None until all ranks report."""
    reports = [report for number in draft.live.hosts if (report := get_rank_report(draft.seen, number)) is not None]
    timed = [report for report in reports if report.generation == draft.live.number and report.step_seconds > 0]
    if len(timed) < len(draft.live.hosts):
        return None
    step = max(report.step_seconds for report in timed)
    micro_batch = max(report.shard_seconds for report in timed)
    return Timings(
        step,
        micro_batch,
        estimate_stall(draft),
        estimate_startup(draft.snapshot.generation_speeds),
        step_by_ranks(draft),
    )


def step_by_ranks(draft: Draft) -> dict[int, float]:
    """Return the most recent step time at each other rank count, in seconds."""
    return {
        item.ranks: item.seconds / item.steps
        for item in draft.snapshot.generation_speeds
        if item.steps >= MIN_STEPS_MEASURED and item.ranks != len(draft.live.hosts)
    }


def predict_step_time(job: Job, current_ranks: int, ranks: int, measured: Timings) -> float:
    """Return the step time with `ranks` ranks: measured, or estimated from the busiest rank's micro-batch count."""
    if ranks == current_ranks:
        return measured.step
    if ranks in measured.step_by_ranks:
        return measured.step_by_ranks[ranks]
    current = StepTime(current_ranks, 1, measured.step, measured.micro_batch)
    return extrapolate_step_time(StepDivision.of(job.spec), current, ranks)


def propose_scale_down(job: Job, current_ranks: int, measured: Timings) -> ScalingTarget | None:
    """Propose a scale-down if steps are no faster than they were with fewer ranks."""
    before = {
        ranks: seconds
        for ranks, seconds in measured.step_by_ranks.items()
        if job.requested_ranks <= ranks < current_ranks
    }
    if not before:
        return None
    ranks = min(before, key=lambda count: (before[count], count))
    if measured.step <= before[ranks] * (1 - job.spec.scaling.least_gain / 2):
        return None
    steps = {"now": f"{measured.step:.3g}", "then": f"{before[ranks]:.3g}"}
    why = Reason.of("no_faster", ranks=in_ranks(current_ranks - ranks), have=current_ranks, before=ranks, **steps)
    return ScalingTarget(ranks, "no faster", why)


def propose_scale_up(job: Job, current_ranks: int, max_ranks: int, measured: Timings) -> ScalingTarget:
    """Evaluate a scale-up from `current_ranks` to at most `max_ranks` ranks.

    The candidate is the smallest rank count within 2% of the best step time.
    """
    seconds = {
        ranks: predict_step_time(job, current_ranks, ranks, measured)
        for ranks in range(current_ranks, max_ranks + 1, job.spec.layout.ranks)
    }
    fastest = min(seconds.values())
    ranks = min(count for count, value in seconds.items() if value <= fastest * 1.02)
    proposal = Proposal(measured.step, seconds[ranks], delay_steps=measured.start / measured.step)
    decision = evaluate_proposal(job, proposal, measured.stall)
    saved = proposal.estimate_savings(job)
    if ranks == current_ranks or decision is GateDecision.GAIN_TOO_SMALL:
        most_faster = 1 - fastest / measured.step
        wanted = f"{job.spec.scaling.least_gain:.0%}"
        why = Reason.of(
            "no_gain", ranks=in_ranks(current_ranks), most=max_ranks, faster=f"{most_faster:.0%}", least=wanted
        )
        return ScalingTarget(current_ranks, "no gain", why)
    if decision is GateDecision.STALL_TOO_COSTLY:
        costs = {"saved": f"{saved:.1f}", "stall": f"{measured.stall:.2f}"}
        why = Reason.of("no_time", ranks=in_ranks(current_ranks), most=ranks, **costs)
        return ScalingTarget(current_ranks, "no time", why)
    gains = {"patience": f"{job.spec.scaling.patience:g}", "faster": f"{proposal.gain:.0%}", "saved": f"{saved:.0f}"}
    why = Reason.of("grows", have=current_ranks, ranks=in_ranks(ranks), stall=f"{measured.stall:.2f}", **gains)
    return ScalingTarget(ranks, "grow", why)
