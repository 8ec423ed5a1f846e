"""Straggler detection: nodes whose ranks take much longer per micro-batch or decoded token than ranks elsewhere.

A straggler is compared with the same pipeline stage on other nodes. Stages differ in cost, and a comparison with
earlier steps would blame every node of a uniformly slow cluster.

A trial scheduling pass decides whether a straggler can be replaced, because idle capacity may be promised to a waiting
job, or lie beyond the team's limit.
"""

from collections import defaultdict
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from math import ceil
from statistics import fmean, median

from service.control.health.suspicions import may_blame
from service.control.policies.gate import GateDecision, Proposal, evaluate_proposal
from service.control.scheduling.claims import ASSUMED_STARTUP_SECONDS
from service.control.scheduling.speedup import estimate_startup
from service.control.state.job import Exclusion, Generation, HostState, Job, Phase, Snapshot
from service.control.state.membership import get_rank_report
from service.control.state.observation import Seen
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.rollout_times import RolloutTimes
from workers.numerics.mesh import Mesh

MIN_SLOWDOWN = 1.5
"""Ratio of a straggler's time per micro-batch to the other nodes'. Ranks that share a full node differ by less."""
MIN_DURATION = timedelta(seconds=30)
"""Lower bound for the time for which a node must be slow, which is otherwise `scaling.patience`."""


@dataclass(frozen=True, slots=True)
class RankTime:
    """A training rank's median times in seconds."""

    node: str
    work: float
    """For reading and computing a micro-batch, which measures the node."""
    micro_batch: float
    """What a micro-batch adds to the step. If a job is input-bound, only the rank that is last waits for samples."""
    rounds: int
    """The number of micro-batches that it computes in a step."""
    step: float
    rollouts: RolloutTimes


@dataclass(frozen=True, slots=True)
class Pace:
    """The seconds for a unit of work, or 0 if unknown. On equal nodes, they grow at most in proportion to its size."""

    seconds: float
    size: float


def find_stragglers(snapshot: Snapshot, seen: Seen) -> dict[str, Reason] | None:
    """Return the nodes whose replacement would pay off, with their times. None if the ranks have reported none."""
    groups = _measure_ranks(snapshot, seen)
    if groups is None:
        return None
    slow: dict[str, Reason] = {}
    for times in groups:
        slow |= _compare_nodes(snapshot, times)
    return slow


def _measure_ranks(snapshot: Snapshot, seen: Seen) -> list[list[RankTime]] | None:
    """Return the times of the ranks that compute, in groups that have the same work."""
    job = snapshot.job
    live = snapshot.generation
    if live is None or job.phase is not Phase.RUNNING or job.spec.is_plain_script:
        return None
    layout = job.layout_in(live).wire
    hosts = {host.number: host for host in snapshot.hosts}
    ranges = live.ranges(job.spec.micro_batch_count, layout.network)
    groups: defaultdict[tuple[int, float], list[RankTime]] = defaultdict(list)
    for number, (begin, end) in zip(live.full_replica_hosts, ranges, strict=False):
        report = get_rank_report(seen, number)
        if report is None or number not in hosts or report.generation != live.number or not report.step_seconds:
            return None
        if report.work_seconds > 0 and begin < end:
            host = hosts[number]
            partition = Mesh(layout, host.mesh_position).stage, round(report.load, 2)
            rounds = ceil((end - begin) / layout.weights)
            rollouts = report.rollouts or RolloutTimes()
            times = RankTime(
                host.node, report.work_seconds, report.shard_seconds, rounds, report.step_seconds, rollouts
            )
            groups[partition].append(times)
    return list(groups.values())


def _compare_nodes(snapshot: Snapshot, times: list[RankTime]) -> dict[str, Reason]:
    """Return the slow nodes of one group of ranks. One slow rank suffices, because all others wait for it."""
    # Attention makes a micro-batch's time quadratic in its length, and a token's time linear in the cache's.
    training = [Pace(each.work, each.rollouts.trained_length**2 or 1) for each in times]
    decoding = [Pace(each.rollouts.token_seconds, each.rollouts.prompt_length or 1) for each in times]
    usual_work = _estimate_usual(times, training)
    usual_tokens = _estimate_usual(times, decoding)
    slow = _select_slow("straggler", times, training, usual_work)
    slow |= _select_slow("straggler_decoding", times, decoding, usual_tokens)
    return slow if slow and _pays_off(snapshot, times, usual_work, usual_tokens) else {}


def _estimate_usual(times: list[RankTime], paces: list[Pace]) -> list[float]:
    """Return the most seconds that a usual node would take for each rank's unit of work."""
    by_node: defaultdict[str, list[Pace]] = defaultdict(list)
    for each, pace in zip(times, paces, strict=True):
        if pace.seconds > 0:
            by_node[each.node].append(pace)
    if len(by_node) < 2:
        return [pace.seconds for pace in paces]
    # A slow node is above the median, so the median of the others is that of all but the slowest.
    usual = _compute_median(sorted(map(_compute_median, by_node.values()), key=lambda pace: pace.seconds)[:-1])
    return [usual.seconds * max(1.0, pace.size / usual.size) for pace in paces]


def _compute_median(paces: list[Pace]) -> Pace:
    return Pace(median(pace.seconds for pace in paces), median(pace.size for pace in paces))


def _select_slow(code: str, times: list[RankTime], paces: list[Pace], usual: list[float]) -> dict[str, Reason]:
    """Return the slow nodes, each with the time of its slowest rank."""
    ranks = sorted((pace.seconds, other, each.node) for each, pace, other in zip(times, paces, usual, strict=True))
    return {
        node: Reason.of(code, mine=f"{mine:.3g}", usual=f"{other:.3g}")
        for mine, other, node in ranks
        if mine > MIN_SLOWDOWN * other
    }


def _estimate_decoding(rollouts: RolloutTimes, usual_token: float) -> float:
    """Return the seconds in which a usual node would decode a rank's completions of one step."""
    return rollouts.seconds * (usual_token / rollouts.token_seconds if rollouts.token_seconds > usual_token else 1.0)


def _pays_off(snapshot: Snapshot, times: list[RankTime], usual_work: list[float], usual_tokens: list[float]) -> bool:
    """Return whether ranks of the usual speed would save more time than their startup costs."""
    step = max(each.step for each in times)
    work = max(min(each.work, usual) for each, usual in zip(times, usual_work, strict=True))
    saved = max(each.rounds * each.micro_batch for each in times) - ceil(fmean(each.rounds for each in times)) * work
    # The ranks exchange their rewards before they train, so each phase lasts as long as on its slowest rank.
    rollouts = [each.rollouts for each in times]
    saved += max(each.seconds for each in rollouts) - max(map(_estimate_decoding, rollouts, usual_tokens))
    startup = estimate_startup(snapshot.generation_speeds, ASSUMED_STARTUP_SECONDS)
    return evaluate_proposal(snapshot.job, Proposal(step, step - saved), startup) is GateDecision.ACCEPTED


def has_lasted(job: Job, since: datetime, now: datetime) -> bool:
    """Return whether a node has been slow for long enough."""
    return now - since >= max(MIN_DURATION, timedelta(seconds=job.spec.scaling.patience))


def simulate_eviction(snapshot: Snapshot, nodes: tuple[str, ...], now: datetime) -> Snapshot | None:
    """Return a job's rows as they would be after it has given up these nodes. None if it may not do that now."""
    job = snapshot.job
    if not _is_steady(snapshot, snapshot.generation) or not may_blame(job.suspicions, "straggler"):
        return None
    why = Reason.of(Code.RECLAIMED)
    hosts = tuple(replace(host, leaves=why) if host.node in nodes else host for host in snapshot.hosts)
    exclusions = (*job.exclusions, Exclusion("straggler", nodes, now, why))
    return replace(snapshot, job=replace(job, exclusions=exclusions), hosts=hosts)


def _is_steady(snapshot: Snapshot, live: Generation | None) -> bool:
    """Return whether the job's hosts are exactly its training ranks, with no change under way."""
    staying = {host.number for host in snapshot.hosts if host.state is HostState.WANTED and not host.leaves}
    return live is not None and snapshot.next is None and staying == set(live.hosts)
