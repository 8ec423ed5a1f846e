"""The elastic policy: ranks go to the jobs that gain most from them, and short jobs are favored.

Every job first gets its minimum size. The remaining ranks maximize the sum of

    speedup * (ORDER_OFFSET + jobs with more work left) ** ORDER_EXPONENT

greedily, by utility per unit of capacity. See docs/decisions/scheduler.md for the origin of the constants.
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
    that other teams take turns with this one, so that a large step must be split for the shares to stay fair.
    """
    yield from request_minimums(grants)
    admitted = [grant for grant in grants if grant.nodes or grant.claim.staying]
    fixed = [grant for grant in admitted if grant.claim.curve is None]
    for grant in fixed:
        yield from request_up_to(grant, grant.claim.own)
    scalings = [(grant, grant.scaling) for grant in admitted if grant.scaling is not None]
    yield from _request_by_utility(scalings, is_last, is_shared)
    for grant, scaling in scalings:
        if len(grant.nodes) < grant.claim.own and not (scaling.is_confined or scaling.is_often_rescaled):
            yield from _request_remainder(grant)
    if is_last:
        yield from request_opportunistic(fixed)


def _request_by_utility(
    scalings: Sequence[tuple[Grant, UtilityCurve]], is_last: bool, is_shared: bool
) -> Iterator[GrowthRequest]:
    """Yield the step with the most utility per unit of capacity, until no step is left."""
    by_work = sorted(scalings, key=lambda item: -item[1].work * item[0].cost)
    heap = []
    for longer, (grant, scaling) in enumerate(by_work):
        most = grant.claim.most if is_last else grant.claim.own
        if len(grant.nodes) < most and (step := _find_best_step(scaling.options, len(grant.nodes), most)):
            weight = (ORDER_OFFSET + longer) ** ORDER_EXPONENT / grant.cost
            heap.append((-step[0] * weight, longer, step[1], weight, most))
    heapify(heap)
    while heap:
        _, longer, ranks, weight, most = heappop(heap)
        grant, scaling = by_work[longer]
        if is_shared:
            yield from (GrowthRequest(grant, size) for size, _ in scaling.options if len(grant.nodes) < size < ranks)
        yield GrowthRequest(grant, ranks)
        most = most if len(grant.nodes) >= ranks else ranks - 1
        if step := _find_best_step(scaling.options, len(grant.nodes), most):
            heappush(heap, (-step[0] * weight, longer, step[1], weight, most))


def _find_best_step(options: Options, have: int, most: int) -> tuple[float, int] | None:
    """Return the size up to `most` with the most additional utility per rank, and that utility."""
    base = None
    best = None
    for ranks, value in options:
        if ranks <= have:
            base = value
        elif base is None or ranks > most:
            break
        elif value > base and (best is None or (value - base) / (ranks - have) > best[0]):
            best = (value - base) / (ranks - have), ranks
    return best


def _request_remainder(grant: Grant) -> Iterator[GrowthRequest]:
    """Give a job the size that it requested if nobody else has a use for the capacity."""
    claim = grant.claim
    yield from request_up_to(grant, claim.own if claim.is_waiting else min(claim.own, len(claim.staying)))
    if len(grant.nodes) < claim.own:
        yield GrowthRequest(grant, claim.own, is_spare_only=True)
