"""The elastic policy: ranks go to the jobs that gain most from them, and short jobs are favored.

Every job first gets its minimum size. The remaining ranks maximize the sum of

    speedup * (ORDER_OFFSET + jobs with more work left) ** ORDER_EXPONENT

greedily, by utility per unit of capacity. See docs/decisions/clusters.md for the origin of the constants.
"""

from collections.abc import Iterator, Sequence
from heapq import heapify, heappop, heappush

from service.control.scheduling.ledger import Grant
from service.control.scheduling.requests import GrowthRequest, request_minimums, request_opportunistic, request_up_to
from service.control.scheduling.utility import Options, UtilityCurve

ORDER_OFFSET = 3.5
ORDER_EXPONENT = 1.5


def request_elastic(grants: Sequence[Grant], *, is_last: bool, is_shared: bool) -> Iterator[GrowthRequest]:
    """Yield the requests of one team.

    `is_last` says that no jobs of lower priority follow, so that opportunistic ranks may be granted. `is_shared` says
    that other teams take turns with this one, so that a large increase must be split for the shares to stay fair.
    """
    yield from request_minimums(grants)
    admitted = [grant for grant in grants if grant.nodes or grant.claim.staying]
    fixed = [grant for grant in admitted if grant.claim.curve is None]
    for grant in fixed:
        yield from request_up_to(grant, grant.claim.requested_ranks)
    scalings = [(grant, grant.scaling) for grant in admitted if grant.scaling is not None]
    yield from _request_by_utility(scalings, is_last, is_shared)
    for grant, scaling in scalings:
        accepts_remainder = not (scaling.is_confined or scaling.is_often_rescaled)
        if len(grant.nodes) < grant.claim.requested_ranks and accepts_remainder:
            yield from _request_remainder(grant)
    if is_last:
        yield from request_opportunistic(fixed)


def _request_by_utility(
    scalings: Sequence[tuple[Grant, UtilityCurve]], is_last: bool, is_shared: bool
) -> Iterator[GrowthRequest]:
    """Yield the size increase with the most utility per unit of capacity, until none is left."""
    # The job with the most work left comes first, so a job's index is the number of longer jobs.
    by_work = sorted(scalings, key=lambda item: -item[1].work * item[0].cost)
    heap = []
    for longer_jobs, (grant, scaling) in enumerate(by_work):
        max_ranks = grant.claim.max_ranks if is_last else grant.claim.requested_ranks
        if len(grant.nodes) >= max_ranks:
            continue
        if increase := _find_best_increase(scaling.options, len(grant.nodes), max_ranks):
            gain, ranks = increase
            weight = (ORDER_OFFSET + longer_jobs) ** ORDER_EXPONENT / grant.cost
            heap.append((-gain * weight, longer_jobs, ranks, weight, max_ranks))
    heapify(heap)
    while heap:
        _, longer_jobs, ranks, weight, max_ranks = heappop(heap)
        grant, scaling = by_work[longer_jobs]
        if is_shared:
            yield from (GrowthRequest(grant, size) for size, _ in scaling.options if len(grant.nodes) < size < ranks)
        yield GrowthRequest(grant, ranks)
        if len(grant.nodes) < ranks:  # the request was refused, so only smaller sizes remain
            max_ranks = ranks - 1
        if increase := _find_best_increase(scaling.options, len(grant.nodes), max_ranks):
            gain, ranks = increase
            heappush(heap, (-gain * weight, longer_jobs, ranks, weight, max_ranks))


def _find_best_increase(options: Options, current_ranks: int, max_ranks: int) -> tuple[float, int] | None:
    """Return the highest additional utility per rank of any size up to `max_ranks`, and that size."""
    base = None
    best = None
    for ranks, value in options:
        if ranks <= current_ranks:
            base = value
        elif base is None or ranks > max_ranks:
            break
        elif value > base:
            gain = (value - base) / (ranks - current_ranks)
            if best is None or gain > best[0]:
                best = gain, ranks
    return best


def _request_remainder(grant: Grant) -> Iterator[GrowthRequest]:
    """Give a job the size that it requested if nobody else has a use for the capacity."""
    claim = grant.claim
    ranks = claim.requested_ranks if claim.is_waiting else min(claim.requested_ranks, len(claim.staying))
    yield from request_up_to(grant, ranks)
    if len(grant.nodes) < claim.requested_ranks:
        yield GrowthRequest(grant, claim.requested_ranks, is_spare_only=True)
