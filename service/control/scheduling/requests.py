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
    return (GrowthRequest(grant, grant.claim.least) for grant in grants if len(grant.nodes) < grant.claim.least)


def request_fifo(grants: Sequence[Grant], *, is_last: bool) -> Iterator[GrowthRequest]:
    """Serve jobs in order, and reclaim only opportunistic ranks, only for a waiting job's minimum size.

    `is_last` says that no jobs of lower priority follow, so that opportunistic ranks may be granted.
    """
    for grant in grants:
        yield from request_up_to(grant, min(grant.claim.own, len(grant.claim.staying)))
    for grant in grants:
        yield from request_minimums([grant])
        yield from request_up_to(grant, grant.claim.own, is_spare_only=True)
    for grant in grants if is_last else ():
        yield from request_up_to(grant, min(grant.claim.most, len(grant.claim.staying)))
    for grant in grants:  # takes capacity from other teams and from lower priorities
        yield from request_up_to(grant, grant.claim.own)
    if is_last:
        yield from request_opportunistic(grants)


def request_up_to(grant: Grant, ranks: int, *, is_spare_only: bool = False) -> Iterator[GrowthRequest]:
    """Grow a job that has its minimum size towards `ranks`, one replica at a time, until a request is refused."""
    claim = grant.claim
    if claim.is_script and claim.staying:
        yield GrowthRequest(grant, ranks, is_spare_only)
        return
    for step in (claim.replica, 1) if claim.uses_partial_replica else (claim.replica,):
        while (grant.nodes or claim.staying) and (wanted := _next_multiple(len(grant.nodes), step)) <= ranks:
            yield GrowthRequest(grant, wanted, is_spare_only)
            if len(grant.nodes) < wanted:
                break


def request_opportunistic(grants: Iterable[Grant]) -> Iterator[GrowthRequest]:
    """Let jobs keep their opportunistic ranks, oldest job first, and offer more to their autoscalers in turn."""
    able = [grant for grant in grants if grant.claim.own <= len(grant.nodes) < grant.claim.most]
    for grant in able:
        yield from request_up_to(grant, min(grant.claim.most, len(grant.claim.staying)))
    while able := [grant for grant in able if len(grant.nodes) < grant.claim.most]:
        growing = able
        able = []
        for grant in growing:
            wanted = len(grant.nodes) + 1
            yield GrowthRequest(grant, wanted)
            if len(grant.nodes) == wanted:
                able.append(grant)


def request_survivors(grants: Iterable[Grant]) -> Iterator[GrowthRequest]:
    """Let jobs keep the survivors of an incomplete replica, which replacements may complete."""
    for grant in grants:
        have = len(grant.claim.staying)
        replica = grant.claim.replica
        if have % replica and have - have % replica == len(grant.nodes) and have <= grant.claim.most:
            yield GrowthRequest(grant, have)


def _next_multiple(ranks: int, step: int) -> int:
    return ranks - ranks % step + step
