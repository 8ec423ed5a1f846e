"""Autoscaling: choosing the target rank count of a job whose size is not pinned.

The policy considers free capacity, waiting jobs, and measured step, startup and stall times. ranks/joining.py and
ranks/leaving.py move the job toward the target.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from statistics import median

from service.control.lifecycle.draft import Draft
from service.control.ranks.joining import newcomers
from service.control.scheduling.allocate import Offer
from service.control.state.job import GenerationSpeed, Job
from service.control.state.membership import report_of
from service.control.state.phases import Phase
from workers.messages.reason import Reason, in_ranks

ASSUMED_STALL_SECONDS = 1.0
"""The seconds of standstill that a change of ranks costs, until the job has measured one."""
MIN_SAVED_PER_STALL = 4
"""A change must save this many times the standstill that it costs, since it will probably be taken back some day."""
MIN_WEIGHING_INTERVAL = timedelta(seconds=1)
"""A growth that did not pay is not weighed again before this time, however little patience the job asks for."""
MIN_STEPS_MEASURED = 20
"""Minimum number of steps for using a generation's throughput."""


@dataclass(frozen=True, slots=True)
class Measured:
    """A job's measured timings, in seconds."""

    step: float
    """Current step time."""
    shard: float
    """Time per micro-batch on the slowest rank."""
    stall: float
    """Stall caused by a rescale."""
    start: float
    """Startup time of a joining rank."""
    step_by_ranks: Mapping[int, float]
    """Step time at each other rank count that the job has used."""


@dataclass(frozen=True, slots=True)
class Aim:
    """A target rank count, with the rule that chose it and the reason."""

    ranks: int
    rule: str
    why: Reason


def follow(draft: Draft, offer: Offer) -> None:
    """Update the target rank count of an autoscaling job, and emit an event that explains the decision."""
    job = draft.job
    if not job.follows_capacity:
        if (job.aim, job.room_since, job.scaling) != (None, None, ""):
            draft.job = replace(job, aim=None, room_since=None, scaling="")
        return
    members = draft.live.whole
    have = sum(not host.leaves and host.number in members for host in draft.hosts)
    if offer.asked_back and have > job.own:
        less = max(job.own, have - offer.asked_back)
        _aim(draft, Aim(less, "asked back", Reason.of("asked_back", ranks=in_ranks(have - less))))
    elif _is_steady(draft, have):
        _weigh(draft, offer, have)


def _is_steady(draft: Draft, have: int) -> bool:
    """Return whether the job runs in its full layout, with no membership change or backoff in progress."""
    is_waiting = draft.job.backs_off(draft.now) or draft.job.in_whole_layout() is not draft.job
    is_whole = have == len(draft.live.hosts) and not newcomers(draft)
    return draft.job.phase is Phase.RUNNING and draft.next is None and is_whole and not is_waiting


def _weigh(draft: Draft, offer: Offer, have: int) -> None:
    job = draft.job
    if have < job.target:
        if not offer.nodes and have >= job.own:
            _aim(draft, Aim(have, "room lost", Reason.of("room_lost", ranks=in_ranks(have))))
        return
    since = draft.live.live_at or draft.now
    measured, is_old = measure(draft), is_ripe(draft, since)
    if is_old and measured and have > job.own and (aim := no_faster(job, have, measured)) is not None:
        _aim(draft, aim)
        return
    most = min(job.spec.most_ranks, have + len(offer.nodes))
    if most <= have:
        if job.room_since is not None:
            draft.job = replace(job, room_since=None)
        return
    if job.room_since is None:
        draft.job = replace(job, room_since=draft.now)
    if not is_ripe(draft, max(draft.job.room_since or draft.now, since)):
        return
    if measured is None:
        draft.look_at(draft.now + MIN_WEIGHING_INTERVAL)
    else:
        _aim(draft, worth(job, have, most, measured))


def _aim(draft: Draft, chosen: Aim) -> None:
    """Store the target and emit an event, once per rule. A rejected scale-up is reevaluated later."""
    job = draft.job
    is_change = chosen.ranks != job.target
    if is_change or chosen.rule != job.scaling:
        draft.say("SCALING", chosen.why)
    aim = chosen.ranks if chosen.ranks != job.own else None
    draft.job = replace(job, aim=aim, scaling=chosen.rule, room_since=None if is_change else draft.now)
    if not is_change:
        weigh_again(draft)


def is_ripe(draft: Draft, since: datetime | None) -> bool:
    """Say whether something has lasted for the job's patience; if not, the job is looked at again when it has."""
    ripe = (since or draft.now) + timedelta(seconds=draft.job.spec.scaling.patience)
    if draft.now < ripe:
        draft.look_at(ripe)
    return draft.now >= ripe


def weigh_again(draft: Draft) -> None:
    """Have a change that did not pay weighed anew after the job's patience."""
    draft.look_at(draft.now + max(MIN_WEIGHING_INTERVAL, timedelta(seconds=draft.job.spec.scaling.patience)))


def measure(draft: Draft) -> Measured | None:
    """Collect step times from the live ranks and rescale costs from the history; None until all ranks report."""
    reports = [report for number in draft.live.hosts if (report := report_of(draft.seen, number)) is not None]
    mine = [report for report in reports if report.generation == draft.live.number and report.step_seconds > 0]
    if len(mine) < len(draft.live.hosts):
        return None
    step, shard = max(report.step_seconds for report in mine), max(report.shard_seconds for report in mine)
    return Measured(step, shard, stall_of(draft.snapshot.lived), start_of(draft.snapshot.lived), step_by_ranks(draft))


def pays(draft: Draft, saved: float) -> bool:
    """Say whether so many seconds saved in each step to come are worth the standstill of a change."""
    left = max(0, draft.job.steps_total - draft.job.step)
    return left * saved >= MIN_SAVED_PER_STALL * stall_of(draft.snapshot.lived)


def stall_of(lived: Sequence[GenerationSpeed]) -> float:
    """Return the median seconds of standstill of a change in place."""
    return median([item.stall for item in lived if item.stall > 0] or [ASSUMED_STALL_SECONDS])


def start_of(lived: Sequence[GenerationSpeed]) -> float:
    """Return the median startup time of joining ranks, in seconds."""
    return median([item.start for item in lived if item.start > 0] or [0.0])


def step_by_ranks(draft: Draft) -> dict[int, float]:
    """Return the most recent step time at each other rank count, in seconds."""
    return {
        item.ranks: item.seconds / item.steps for item in draft.snapshot.lived
        if item.steps >= MIN_STEPS_MEASURED and item.ranks != len(draft.live.hosts)
    }  # fmt: skip


def expected(job: Job, have: int, ranks: int, measured: Measured) -> float:
    """Return the step time with `ranks` ranks: measured, or estimated from the busiest rank's micro-batch count."""
    if ranks == have:
        return measured.step
    if ranks in measured.step_by_ranks:
        return measured.step_by_ranks[ranks]
    fullest = _fullest(job, have)
    return measured.step - (fullest - _fullest(job, ranks)) * min(measured.shard, measured.step / fullest)


def _fullest(job: Job, ranks: int) -> int:
    """Return the micro-batch count of the busiest rank. Hot standbys compute none."""
    return -(-job.spec.shard_count // (job.spec.computing(ranks) // job.spec.layout.network))


def no_faster(job: Job, have: int, measured: Measured) -> Aim | None:
    """Propose a scale-down if steps are no faster than they were with fewer ranks."""
    before = {ranks: seconds for ranks, seconds in measured.step_by_ranks.items() if job.own <= ranks < have}
    if not before:
        return None
    ranks = min(before, key=lambda count: (before[count], count))
    if measured.step <= before[ranks] * (1 - job.spec.scaling.least_gain / 2):
        return None
    steps = {"now": f"{measured.step:.3g}", "then": f"{before[ranks]:.3g}"}
    why = Reason.of("no_faster", ranks=in_ranks(have - ranks), have=have, before=ranks, **steps)
    return Aim(ranks, "no faster", why)


def worth(job: Job, have: int, most: int, measured: Measured) -> Aim:
    """Evaluate a scale-up from `have` to at most `most` ranks.

    The candidate is the smallest rank count within 2% of the best step time.
    """
    seconds = {ranks: expected(job, have, ranks, measured) for ranks in range(have, most + 1, job.spec.layout.ranks)}
    fastest = min(seconds.values())
    ranks = min(count for count, value in seconds.items() if value <= fastest * 1.02)
    least, faster = job.spec.scaling.least_gain, 1 - seconds[ranks] / measured.step
    if ranks == have or faster < least:
        most_faster = 1 - fastest / measured.step
        wanted = f"{least:.0%}"
        why = Reason.of("no_gain", ranks=in_ranks(have), most=most, faster=f"{most_faster:.0%}", least=wanted)
        return Aim(have, "no gain", why)
    left = max(0.0, job.steps_total - job.step - measured.start / measured.step)
    saved = left * (measured.step - seconds[ranks])
    if saved < MIN_SAVED_PER_STALL * measured.stall:
        costs = {"saved": f"{saved:.1f}", "stall": f"{measured.stall:.2f}"}
        return Aim(have, "no time", Reason.of("no_time", ranks=in_ranks(have), most=ranks, **costs))
    gains = {"patience": f"{job.spec.scaling.patience:g}", "faster": f"{faster:.0%}", "saved": f"{saved:.0f}"}
    why = Reason.of("grows", have=have, ranks=in_ranks(ranks), stall=f"{measured.stall:.2f}", **gains)
    return Aim(ranks, "grow", why)
