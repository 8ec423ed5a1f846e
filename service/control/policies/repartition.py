"""Straggler mitigation within a replica: repartitioning the model by measured rank speed.

A slow rank gets fewer cells or tensor partitions. regroup/layout_change.py applies the new layout.
"""

from collections.abc import Sequence

from service.control.lifecycle.draft import Draft
from service.control.policies.gate import Proposal, can_reshard, has_stabilized, is_accepted, schedule_reevaluation
from service.control.ranks.standby import hosts_with_standby
from service.control.state.job import Job
from service.control.state.membership import get_rank_report
from workers.common.spec.model import Layout

MIN_DIFFERENCE = 0.25
"""Minimum relative deviation of a rank's speed from its layout. Partitions are rarely finer than this."""
FASTEST = 10
"""Speed assigned to the fastest rank in a layout. Other speeds are integers on the same scale."""


def propose_repartition(draft: Draft) -> Job | None:
    """Return the job repartitioned by measured rank speeds, or None to keep the current partitioning."""
    job = draft.job
    layout = job.spec.layout
    has_partitions_by_speed = layout.network > 1 and layout.weights == 1
    if job.spec.balance == "even" or not has_partitions_by_speed:
        return None
    if draft.live.smaller is not None or not can_reshard(draft):
        return None
    if job.desired_layout is not None and job.desired_layout.speeds is not None:
        return None  # the operator has set the speeds explicitly
    for host in hosts_with_standby(draft):  # do not reevaluate a change in progress
        if host.next_layout is not None and host.next_layout.even == layout.even:
            return job.in_layout(host.next_layout)
    if job.refused_layout is not None and job.refused_layout.even == layout.even:
        return None  # an earlier repartitioning failed to start, and slightly different speeds would fail too
    proposed = _layout_for_speeds(draft, layout)
    return None if proposed is None else job.in_layout(proposed)


def _layout_for_speeds(draft: Draft, layout: Layout) -> Layout | None:
    """Return the layout for the measured speeds, if the gain justifies the change."""
    live = draft.live
    if not has_stabilized(draft, live.live_at):
        return None
    schedule_reevaluation(draft)
    measurements = _measure_speeds(draft, layout.network)
    if not measurements:
        return None
    shares, speeds = zip(*measurements, strict=True)
    before = layout.wire.speeds or (1,) * layout.network
    now = max(share / speed for share, speed in measurements)
    then = sum(shares) / sum(speeds)
    copies = len(live.hosts) // layout.network
    proposal = Proposal(now, then, repeats_per_step=draft.job.spec.micro_batch_count / copies, is_rebalance=True)
    if not _differ(before, speeds) or not is_accepted(draft, proposal):
        return None
    fastest = max(speeds)
    text = "-".join(str(max(1, round(FASTEST * speed / fastest))) for speed in speeds)
    return layout.model_copy(update={"speeds": text})


def _measure_speeds(draft: Draft, ranks_per_copy: int) -> list[tuple[float, float]]:
    """Return the share of compute and the slowest rank's speed for each position in a data-parallel replica.

    The result is empty until all ranks have reported. Hot standbys are ignored.
    """
    live = draft.live
    measurements: list[tuple[float, float]] = []
    ranges = live.ranges(draft.job.spec.micro_batch_count, ranks_per_copy)
    busy = [number for number, (begin, end) in zip(live.hosts, ranges, strict=True) if begin < end]
    for position in range(ranks_per_copy):
        ranks = [get_rank_report(draft.seen, number) for number in busy[position::ranks_per_copy]]
        known = [
            (rank.load, rank.load / rank.shard_seconds)
            for rank in ranks
            if rank is not None and rank.load > 0 and rank.shard_seconds > 0
        ]
        if not known or len(known) < len(ranks):
            return []
        measurements.append(min(known, key=lambda one: one[1]))
    return measurements


def _differ(before: Sequence[float], now: Sequence[float]) -> bool:
    """Return whether the measured relative speeds deviate significantly from those in the layout."""
    scale = sum(before) / sum(now)
    return any(abs(new * scale / old - 1) > MIN_DIFFERENCE for old, new in zip(before, now, strict=True))
