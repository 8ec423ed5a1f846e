"""A job's utility by rank count, for the elastic policy: its speedup, with the cost of changing its size.

The cost rises with the job's recent rescales, so that no single job absorbs all arrivals and departures.

Growth also waits for a cooldown, which bounds the time that capacity stays idle. A hard limit on rescales would have to
violate quotas, or leave a job at its minimum size on an idle cluster.
"""

from collections.abc import Mapping
from functools import lru_cache
from math import inf
from typing import NamedTuple

from service.control.scheduling.claims import Claim, Curve

HORIZON_SECONDS = 720.0
"""The time for which a new rank is expected to stay, against which its startup time is weighed."""
STAYING_BONUS = 0.07
"""Relative utility of keeping the current size. This hysteresis prevents rescales for small gains."""
HOLDER_WORK_FACTOR = 0.8
"""Scales the remaining work of a job above its minimum size, so that a slightly shorter job does not pass it."""
RESCALES_PER_DOUBLING = 4
"""Number of recent rescales with which the bonus for not shrinking doubles."""
MAX_DOUBLINGS = 16
GAIN_PER_RESCALE = 0.025
"""During a cooldown, growth must add this fraction of the job's best throughput for each recent rescale."""
MANY_RESCALES = 12
"""Recent rescales from which a job is not moved for other jobs."""
RESCALE_BUDGET = 26
"""Recent rescales from which a job is not moved at all, and does not grow during a cooldown."""
ONE_NODE_GAIN = 0.1
"""Minimum reduction in step time for which a job is moved to one node."""

Options = tuple[tuple[int, float], ...]
"""Rank counts with their utility, in ascending order."""


class UtilityCurve(NamedTuple):
    """A job's utility by size, before it is weighted against other jobs."""

    options: Options
    one_node_sizes: frozenset[int]
    """The sizes that are worth placing on one node."""
    is_confined: bool
    """Whether the job is fastest on one node."""
    work: float
    """Remaining rank-seconds. Until the job is measured, a micro-batch counts as one second."""
    is_often_rescaled: bool
    """Whether the job was rescaled so often that it neither makes way for a move, nor takes ranks without a speedup."""


def scaling_of(claim: Claim, per_node: int) -> UtilityCurve | None:
    """Return a job's utilities, if the elastic policy sizes it. `per_node` of its ranks fit on the largest node."""
    if claim.curve is None:
        return None
    is_on_one_node = len(set(claim.staying)) == 1
    # A job that spreads its ranks is never moved to one node.
    return compute_scaling(
        claim.curve, len(claim.staying), is_on_one_node, 0 if claim.preferred_ranks_per_node else per_node
    )


@lru_cache(maxsize=8192)
def compute_scaling(curve: Curve, have: int, is_on_one_node: bool, per_node: int) -> UtilityCurve:
    """Return the utilities of a job that has `have` ranks."""
    seconds: dict[int, float] = {}
    one_node: set[int] = set()
    may_move = curve.is_settled and curve.rescales < RESCALE_BUDGET
    for size in curve.sizes:
        is_faster = may_move and size.on_one_node <= size.across_nodes * (1 - ONE_NODE_GAIN)
        if 1 < size.ranks <= per_node and is_faster:
            one_node.add(size.ranks)
        stays_on_one_node = is_on_one_node and size.ranks <= have
        is_local = size.ranks in one_node or stays_on_one_node
        seconds[size.ranks] = size.on_one_node if is_local else size.across_nodes
    slowest = seconds[curve.sizes[0].ranks]
    useful = _drop_useless(seconds, have, curve.min_gain)
    values = {ranks: slowest / seconds[ranks] for ranks in useful}
    if have:
        values = _add_hysteresis(values, curve, have, _discount(curve, seconds.get(have, slowest)))
    min_ranks = curve.sizes[0].ranks
    is_often_rescaled = curve.rescales >= MANY_RESCALES
    work = curve.steps_left * slowest * min_ranks * (HOLDER_WORK_FACTOR if have > min_ranks else 1.0)
    return UtilityCurve(tuple(values.items()), frozenset(one_node), useful[-1] in one_node, work, is_often_rescaled)


def _add_hysteresis(speedups: Mapping[int, float], curve: Curve, have: int, discount: float) -> dict[int, float]:
    """Return the utilities of a running job. Larger sizes share the bonus, so that it does not block growth."""
    base = max(value for ranks, value in speedups.items() if ranks <= have)
    best = max(speedups.values())
    doublings = min(MAX_DOUBLINGS, curve.rescales / RESCALES_PER_DOUBLING)
    bonus = base * STAYING_BONUS * (2**doublings - 1)
    # During a cooldown, the job grows only to sizes with at least this speedup.
    worthwhile = min(best, base + best * GAIN_PER_RESCALE * curve.rescales) if curve.rescales < RESCALE_BUDGET else inf
    values = {}
    for ranks, value in speedups.items():
        if ranks < have:
            values[ranks] = value
        elif ranks == have:
            values[ranks] = value * (1 + STAYING_BONUS) + bonus
        elif curve.cooldown_size is None or ranks <= curve.cooldown_size or value >= worthwhile:
            values[ranks] = base + (value - base) * discount + bonus
    return values


def _drop_useless(seconds: Mapping[int, float], have: int, least_gain: float) -> list[int]:
    """Return the sizes that are faster than all smaller ones. The current size needs only half the gain."""
    useful: list[int] = []
    for ranks, time in seconds.items():
        required_gain = least_gain / 2 if ranks == have else least_gain
        if not useful or time < seconds[useful[-1]] * (1 - required_gain):
            useful.append(ranks)
    return useful


def _discount(curve: Curve, step_seconds: float) -> float:
    """Return the fraction of their stay for which new ranks would train."""
    stay = min(HORIZON_SECONDS, curve.steps_left * step_seconds) if curve.is_measured else HORIZON_SECONDS
    return max(0.0, 1 - curve.startup / stay)
