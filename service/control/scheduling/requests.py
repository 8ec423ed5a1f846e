"""The order in which one team's jobs ask for ranks, under the elastic and the FIFO policy.

The generators are lazy: each request is served or refused before the next one is produced.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from service.control.scheduling.ledger import Grant


class GrowthRequest(NamedTuple):
    """A job's request to grow to `ranks` ranks."""

    grant: Grant
    ranks: int
    is_spare_only: bool = False
    """Whether the request must not take capacity from a running rank."""


def request_minimums(grants: Iterable[Grant]) -> Iterator[GrowthRequest]:
    """Yield the minimum size of each job that does not have it."""
    return (GrowthRequest(grant, grant.claim.min_ranks) for grant in grants if len(grant.nodes) < grant.claim.min_ranks)


def request_fifo(grants: Sequence[Grant], *, is_last: bool) -> Iterator[GrowthRequest]:
    """Serve jobs in order, and reclaim only opportunistic ranks, only for a waiting job's minimum size.

    `is_last` says that no jobs of lower priority follow, so that opportunistic ranks may be granted.
    """
    for grant in grants:  # keeps the current ranks, up to the requested size
        yield from request_up_to(grant, min(grant.claim.requested_ranks, len(grant.claim.staying)))
    for grant in grants:
        yield from request_minimums([grant])
        yield from request_up_to(grant, grant.claim.requested_ranks, is_spare_only=True)
    if is_last:
        for grant in grants:  # keeps the opportunistic ranks that no minimum size needed
            yield from request_up_to(grant, min(grant.claim.max_ranks, len(grant.claim.staying)))
    for grant in grants:  # takes capacity from other teams and from lower priorities
        yield from request_up_to(grant, grant.claim.requested_ranks)
    if is_last:
        yield from request_opportunistic(grants)


def request_up_to(grant: Grant, ranks: int, *, is_spare_only: bool = False) -> Iterator[GrowthRequest]:
    """Grow a job that has its minimum size towards `ranks`, one replica at a time, until a request is refused."""
    claim = grant.claim
    if claim.is_script and claim.staying:
        yield GrowthRequest(grant, ranks, is_spare_only)
        return
    increments = (claim.replica, 1) if claim.uses_partial_replica else (claim.replica,)
    for increment in increments:
        while grant.nodes or claim.staying:
            wanted = _next_multiple(len(grant.nodes), increment)
            if wanted > ranks:
                break
            yield GrowthRequest(grant, wanted, is_spare_only)
            if len(grant.nodes) < wanted:  # refused
                break


def request_opportunistic(grants: Iterable[Grant]) -> Iterator[GrowthRequest]:
    """Let jobs keep their opportunistic ranks, oldest job first, and offer more to their autoscalers in turn."""
    candidates = [grant for grant in grants if grant.claim.requested_ranks <= len(grant.nodes) < grant.claim.max_ranks]
    for grant in candidates:
        yield from request_up_to(grant, min(grant.claim.max_ranks, len(grant.claim.staying)))
    while growing := [grant for grant in candidates if len(grant.nodes) < grant.claim.max_ranks]:
        candidates = []  # a job drops out at its first refusal
        for grant in growing:
            wanted = len(grant.nodes) + 1
            yield GrowthRequest(grant, wanted)
            if len(grant.nodes) == wanted:
                candidates.append(grant)


def request_survivors(grants: Iterable[Grant]) -> Iterator[GrowthRequest]:
    """Let jobs keep the survivors of an incomplete replica, which replacements may complete."""
    for grant in grants:
        have = len(grant.claim.staying)
        survivors = have % grant.claim.replica
        keeps_full_replicas = len(grant.nodes) == have - survivors
        if survivors and keeps_full_replicas and have <= grant.claim.max_ranks:
            yield GrowthRequest(grant, have)


def _next_multiple(ranks: int, step: int) -> int:
    return ranks - ranks % step + step
