"""Selection of a running job that moves to the nodes of a newer release, because it gets more ranks there.

A job never starts on an older release than it has trained with, so it moves at most once per release. It moves only
into spare capacity, on which it can restart at once.
"""

from collections.abc import Mapping, Sequence

from service.control.scheduling.admission import find_exceeded
from service.control.scheduling.constraints import Upgrade
from service.control.scheduling.ledger import Grant, Ledger


def select_move(ledger: Ledger, upgrades: Mapping[str, Sequence[Upgrade]]) -> tuple[str, str] | None:
    """Return the first job in queue order that gains from a move, and its next release.

    No job moves while another restarts or moves, because both would count on the same capacity.
    """
    if not upgrades or any(grant.claim.is_restarting for grant in ledger.grants.values()):
        return None
    for job, grant in ledger.grants.items():
        for upgrade in upgrades.get(job, ()):
            if _gains_ranks(ledger, grant, upgrade):
                return job, upgrade.release
    return None


def _gains_ranks(ledger: Ledger, grant: Grant, upgrade: Upgrade) -> bool:
    """Return whether a job can restart on a newer release with more replicas than its own release can hold."""
    claim = grant.claim
    if not grant.nodes or grant.hold not in (None, "capacity"):
        return False
    wanted = claim.max_ranks if grant.hold == "capacity" else claim.requested_ranks
    if_staying = len(grant.nodes) + ledger.spare.count(claim.needs)
    # The job's own ranks are on nodes of the newer release if that was installed in place.
    freed = sum(node in upgrade.nodes and node in ledger.spare.index for node in grant.nodes)
    if_moving = min(wanted, freed + ledger.spare.count(upgrade.claim.needs) * upgrade.claim.bundle)
    starts_with_minimum = claim.usual_min_ranks is not None and not claim.uses_partial_replica
    next_size = (if_staying // claim.replica + 1) * claim.replica
    needed = max(next_size, claim.min_ranks if starts_with_minimum else claim.requested_ranks)
    exceeded = find_exceeded(grant.account.limits, grant.account.used, claim.needs, needed - len(grant.nodes))
    return if_moving >= needed and exceeded is None
