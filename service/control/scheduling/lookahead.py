"""A trial of the next pass, which rejects the suspensions that it would undo.

Quotas, shares and queue positions all change when a job stops. Without the trial, some jobs would be suspended only to
resume at once.
"""

from collections.abc import Iterable
from dataclasses import replace

from service.control.scheduling.claims import Claim, as_suspended
from service.control.scheduling.granting import Approval, Rounds, Suspension
from service.control.scheduling.placement import UNLIMITED
from service.control.scheduling.preparation import AllocationProblem
from workers.common.collector import pause_collector

CLAIMS_PER_REVIEW = 2000
"""Bounds the time of a review: the number of trials times the number of claims, but at least one trial."""


def grant_without_cycles(problem: AllocationProblem) -> Rounds:
    """Run the rounds without futile suspensions."""
    rounds, futile = _review(problem)
    return problem.run_rounds(problem.claims, _approve(rounds.suspensions, futile)) if futile else rounds


@pause_collector()
def approve_suspensions(problem: AllocationProblem) -> Approval:
    """Return the suspensions that a later pass may make without a trial of its own."""
    rounds, futile = _review(problem)
    return _approve(rounds.suspensions, futile)


def _review(problem: AllocationProblem) -> tuple[Rounds, list[Suspension]]:
    """Repeat the rounds without the futile requests. Return the last rounds and their futile suspensions."""
    sizes = dict.fromkeys((claim.job for claim in problem.claims), UNLIMITED)
    trials = CLAIMS_PER_REVIEW // max(1, len(sizes))
    while True:
        rounds = problem.run_rounds(problem.claims, Approval(sizes, victims=sizes.keys()))  # any job may be a victim
        if not rounds.suspensions:
            return rounds, []
        trial = problem.run_rounds(problem.order(_list_next_claims(rounds, problem.now)), Approval())
        futile = [item for item in rounds.suspensions if _is_futile(item, rounds, trial)]
        trials -= 1
        if not futile or trials <= 0:
            return rounds, futile
        # A borrower may be the reason why a request within a quota was futile, so borrowers are ruled out first.
        borrowing = [item for item in futile if not item.is_guaranteed]
        sizes = sizes | _find_size_limits(borrowing or futile)


def _find_size_limits(futile: Iterable[Suspension]) -> dict[str, int]:
    """Return for each preemptor the size below its smallest futile request."""
    return {item.preemptor.job: item.ranks - 1 for item in sorted(futile, key=lambda item: -item.ranks)}


def _approve(suspensions: Iterable[Suspension], futile: Iterable[Suspension]) -> Approval:
    limits = _find_size_limits(futile)
    useful = [item for item in suspensions if item.ranks <= limits.get(item.preemptor.job, UNLIMITED)]
    sizes = {item.preemptor.job: item.ranks for item in sorted(useful, key=lambda item: item.ranks)}
    return Approval(sizes, {item.victim.job for item in useful})


def _list_next_claims(rounds: Rounds, now: float) -> list[Claim]:
    """Return the claims after the victims have stopped. Refused jobs without a ticket are left out, for speed."""
    preemptors = {item.preemptor.job for item in rounds.suspensions}
    claims: list[Claim] = []
    for job, grant in rounds.ledger.grants.items():
        if grant.suspension is not None:
            claims.append(as_suspended(grant.claim, now))
        elif job in preemptors and not grant.claim.is_waiting:
            claims.append(replace(grant.claim, staying=tuple(grant.nodes)))
        elif grant.nodes or grant.claim.ticket is not None or job in preemptors:
            claims.append(grant.claim)
    return claims


def _is_futile(suspension: Suspension, rounds: Rounds, trial: Rounds) -> bool:
    """Return whether the preemptor does not keep what it got, or its growth would suspend the victim again."""
    preemptor, ranks, victim, is_guaranteed = suspension
    has_ranks_now = len(rounds.ledger.grants[preemptor.job].nodes) >= ranks
    has_ranks_next = len(trial.ledger.grants[preemptor.job].nodes) >= ranks
    victim_resumes = bool(trial.ledger.grants[victim.job].nodes)
    if is_guaranteed:  # a team reclaims its quota even if another of its jobs then uses it
        return victim_resumes and not has_ranks_next
    if not (has_ranks_now and has_ranks_next):
        return True
    return victim_resumes and ranks > preemptor.min_ranks
