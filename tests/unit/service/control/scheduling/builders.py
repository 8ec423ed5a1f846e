"""Claims with defaults, and a cluster in which every job follows its offer at once."""

from dataclasses import replace

from service.control.scheduling.allocate import allocate
from service.control.scheduling.claims import Claim, Curve, claim_of
from service.control.scheduling.placement import needs_of
from service.control.scheduling.speedup import StepDivision, predict_sizes
from service.control.state.teams import SchedulerConfig, Team
from workers.common.spec.model import PRIORITIES, Resources

FIFO = SchedulerConfig("fifo")
ELASTIC = SchedulerConfig("elastic")


def config(*teams, policy="elastic"):
    return SchedulerConfig(policy, teams={team.name: team for team in teams})


def team(name, quota=None, limit=None, weight=1.0):
    """Build a team whose quota and limit count CPUs."""
    return Team(name, {} if quota is None else {"CPU": quota}, {} if limit is None else {"CPU": limit}, weight)


def claim(
    job, min_ranks=1, requested_ranks=None, max_ranks=None, *, on="", resources=None, priority="normal", **changes
):
    """Build the claim of a job with one rank on each letter of `on`. Without ranks, it is waiting."""
    requested_ranks = requested_ranks or max(min_ranks, len(on))
    needs = needs_of(Resources.model_validate(resources or {}))
    values = {"is_waiting": not on, "ticket": 0.0 if on else None, "priority": PRIORITIES.index(priority)} | changes
    return Claim(
        job, needs, min_ranks, requested_ranks, max_ranks or requested_ranks, tuple(on), tuple(range(len(on))), **values
    )


def sized(claim, *times, steps=100_000.0, is_settled=True, **hysteresis):
    """Hand a job to the elastic policy, with one micro-batch per rank at its maximum size."""
    have = len(claim.staying) - len(claim.staying) % claim.replica
    batch = StepDivision(claim.max_ranks // claim.replica, claim.replica, claim.replica, 0)
    is_settled = is_settled and bool(times) and not claim.is_waiting
    max_ranks = claim.max_ranks if is_settled else max(claim.requested_ranks, have)
    curve = Curve(
        predict_sizes(batch, claim.min_ranks, max_ranks, have, times), bool(times), steps, 30.0, 0.05, is_settled
    )
    return replace(claim, curve=replace(curve, **hysteresis))


def offers_for(claims, capacity, config=FIFO, past=None):
    return allocate(claims, capacity, config, past).offers


def fifo_claim(snapshot, now):
    return claim_of(snapshot, FIFO, now)


def follow(claim, offer, now):
    """Return a job's claim after it has followed its offer."""
    kept = [node for node, host in zip(claim.staying, claim.hosts, strict=True) if host not in offer.released]
    nodes = () if offer.suspends else (*kept, *offer.nodes)
    ticket = now if offer.suspends or (claim.ticket is None and (offer.is_head or nodes)) else claim.ticket
    claim = replace(claim, was_suspended=claim.was_suspended or offer.suspends)
    return replace(claim, staying=nodes, hosts=tuple(range(len(nodes))), is_waiting=not nodes, ticket=ticket)
