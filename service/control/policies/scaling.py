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
    members = draft.live.whole
    have = sum(not host.leaves and host.number in members for host in draft.hosts)
    if _can_rescale(draft, have):
        _evaluate_scaling(draft, offer, have)


def _can_rescale(draft: Draft, have: int) -> bool:
    """Return whether the job runs in its full layout, with no membership change or backoff in progress."""
    is_waiting = draft.job.is_in_backoff(draft.now) or draft.job.in_full_layout() is not draft.job
    return is_steady(draft) and have == len(draft.live.hosts) and not is_waiting


def _evaluate_scaling(draft: Draft, offer: Offer, have: int) -> None:
    job = draft.job
    if have < job.target:
        if not offer.nodes and have >= job.own:
            _set_target(draft, ScalingTarget(have, "room lost", Reason.of("room_lost", ranks=in_ranks(have))))
        return
    since = draft.live.live_at or draft.now
    measured = measure_timings(draft)
    # The step time of a shorter generation is not remembered, so the job would scale up again and again.
    is_long_enough = has_stabilized(draft, since) and draft.generation_steps >= MIN_STEPS_MEASURED
    if is_long_enough and measured and have > job.own:
        smaller = propose_scale_down(job, have, measured)
        if smaller is not None:
            _set_target(draft, smaller)
            return
    most = min(job.spec.most_ranks, have + len(offer.nodes))
    if most <= have:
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
        _set_target(draft, propose_scale_up(job, have, most, measured))


def _set_target(draft: Draft, target: ScalingTarget) -> None:
    """Store the target and emit an event, once per rule. A rejected scale-up is reevaluated later."""
    job = draft.job
    is_change = target.ranks != job.target
    if is_change or target.rule != job.scaling:
        draft.emit("SCALING", target.why)
    aim = target.ranks if target.ranks != job.own else None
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
        step, micro_batch, estimate_stall(draft), estimate_startup(draft.snapshot.lived), step_by_ranks(draft)
    )


def step_by_ranks(draft: Draft) -> dict[int, float]:
    """Return the most recent step time at each other rank count, in seconds."""
    return {
        item.ranks: item.seconds / item.steps
        for item in draft.snapshot.lived
        if item.steps >= MIN_STEPS_MEASURED and item.ranks != len(draft.live.hosts)
    }


def predict_step_time(job: Job, have: int, ranks: int, measured: Timings) -> float:
    """Return the step time with `ranks` ranks: measured, or estimated from the busiest rank's micro-batch count."""
    if ranks == have:
        return measured.step
    if ranks in measured.step_by_ranks:
        return measured.step_by_ranks[ranks]
    current = StepTime(have, 1, measured.step, measured.micro_batch)
    return extrapolate_step_time(StepDivision.of(job.spec), current, ranks)


def propose_scale_down(job: Job, have: int, measured: Timings) -> ScalingTarget | None:
    """Propose a scale-down if steps are no faster than they were with fewer ranks."""
    before = {ranks: seconds for ranks, seconds in measured.step_by_ranks.items() if job.own <= ranks < have}
    if not before:
        return None
    ranks = min(before, key=lambda count: (before[count], count))
    if measured.step <= before[ranks] * (1 - job.spec.scaling.least_gain / 2):
        return None
    steps = {"now": f"{measured.step:.3g}", "then": f"{before[ranks]:.3g}"}
    why = Reason.of("no_faster", ranks=in_ranks(have - ranks), have=have, before=ranks, **steps)
    return ScalingTarget(ranks, "no faster", why)


def propose_scale_up(job: Job, have: int, most: int, measured: Timings) -> ScalingTarget:
    """Evaluate a scale-up from `have` to at most `most` ranks.

    The candidate is the smallest rank count within 2% of the best step time.
    """
    seconds = {
        ranks: predict_step_time(job, have, ranks, measured) for ranks in range(have, most + 1, job.spec.layout.ranks)
    }
    fastest = min(seconds.values())
    ranks = min(count for count, value in seconds.items() if value <= fastest * 1.02)
    proposal = Proposal(measured.step, seconds[ranks], delay_steps=measured.start / measured.step)
    decision = evaluate_proposal(job, proposal, measured.stall)
    saved = proposal.estimate_savings(job)
    if ranks == have or decision is GateDecision.GAIN_TOO_SMALL:
        most_faster = 1 - fastest / measured.step
        wanted = f"{job.spec.scaling.least_gain:.0%}"
        why = Reason.of("no_gain", ranks=in_ranks(have), most=most, faster=f"{most_faster:.0%}", least=wanted)
        return ScalingTarget(have, "no gain", why)
    if decision is GateDecision.STALL_TOO_COSTLY:
        costs = {"saved": f"{saved:.1f}", "stall": f"{measured.stall:.2f}"}
        return ScalingTarget(have, "no time", Reason.of("no_time", ranks=in_ranks(have), most=ranks, **costs))
    gains = {"patience": f"{job.spec.scaling.patience:g}", "faster": f"{proposal.gain:.0%}", "saved": f"{saved:.0f}"}
    why = Reason.of("grows", have=have, ranks=in_ranks(ranks), stall=f"{measured.stall:.2f}", **gains)
    return ScalingTarget(ranks, "grow", why)
