"""The inputs of a scheduling pass, in the form that the rounds need."""

from collections.abc import Iterable, Sequence

from service.control.scheduling.claims import Claim
from service.control.scheduling.constraints import bind_constraints
from service.control.scheduling.granting import Approval, Rounds
from service.control.scheduling.ledger import Account, Ledger
from service.control.scheduling.ordering import PastUsage, compute_past_shares, compute_weights, get_team, order_claims
from service.control.scheduling.pins import relax_pins
from service.control.scheduling.placement import FreeCapacity, to_units
from service.control.state.observation import Capacity
from service.control.state.teams import SchedulerConfig
from workers.common.spec.model import UNIT


class AllocationProblem:
    """Ordered claims and the empty cluster. The rounds can run on them any number of times."""

    def __init__(
        self, claims: Iterable[Claim], capacity: Capacity, config: SchedulerConfig, past: PastUsage, now: float
    ) -> None:
        self.binding = bind_constraints(claims, capacity)
        self.now = now
        self._config = config
        self.empty = FreeCapacity(self.binding.capacity)
        resources = {name for amounts in past.values() for name in amounts}
        self._shares = compute_past_shares(past, {name: self.empty.total(name) / UNIT for name in resources})
        self.claims = self.order(relax_pins(self.binding.claims, config))

    def order(self, claims: Iterable[Claim]) -> list[Claim]:
        """Return the claims in queue order."""
        return order_claims(claims, self._config, self._shares)

    def run_rounds(self, claims: Sequence[Claim], approval: Approval) -> Rounds:
        """Grant ranks to ordered claims."""
        ledger = Ledger(self.empty, claims, self._open_accounts(claims), self.binding.alternatives)
        rounds = Rounds(ledger, self._config.policy, self.now, approval)
        rounds.run()
        return rounds

    def _open_accounts(self, claims: Sequence[Claim]) -> dict[str, Account]:
        weights = compute_weights({*self._config.teams, *(claim.team for claim in claims)}, self._config, self._shares)
        teams = (get_team(self._config, name) for name in weights)
        return {team.name: Account(to_units(team.quota), to_units(team.limits), weights[team.name]) for team in teams}
