"""Properties of the scheduler on random clusters, with jobs that follow their offers at once."""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from service.control.scheduling.allocate import allocate
from service.control.scheduling.damping import DampingHistory, count_losses, damp_cycles, note_offers
from service.control.scheduling.granting import Approval
from service.control.scheduling.lookahead import approve_suspensions
from service.control.scheduling.preparation import AllocationProblem
from service.control.state.job import StepTime
from service.control.state.observation import Capacity, Node
from service.control.state.teams import Team
from tests.unit.service.control.scheduling.builders import claim, config, follow, sized
from workers.common.spec.model import PRIORITIES, UNIT

MAX_PASSES = 100
HARD_SEEDS = 159, 521, 1021, 1127, 1361, 1471, 1480, 1617, 1948, 2253, 2380, 2519, 2661, 2885, 4171
"""Clusters in which an earlier rule left a cycle or an unreclaimed quota."""


def draw_cluster(random):
    is_mixed = random.random() < 0.4
    sizes = [random.choice((2, 4, 4, 7)) for _ in range(random.randint(1, 4))]
    nodes = tuple(Node(f"n{at}", f"n{at}", {"CPU": size, "NPU": size // 2}) for at, size in enumerate(sizes))
    teams = []
    left = sum(sizes)
    for name in "abc"[: random.randint(1, 3)]:
        quota = random.choice((0, random.randint(0, left)))
        left -= quota
        limits = {"CPU": quota + random.randint(1, 6)} if random.random() < 0.3 else {}
        teams.append(Team(name, {"CPU": quota} if quota else {}, limits, random.choice((1, 1, 2, 0.7))))
    past = {(team.name, owner): {"CPU": random.random() * sum(sizes) / 4} for team in teams for owner in "xy"}
    return Capacity(nodes), config(*teams, policy=random.choice(("elastic", "elastic", "fifo"))), past, is_mixed


def draw_job(random, number, teams, is_mixed):
    """Return a claim, and the step times and other inputs of its curve."""
    replica = random.choice((1, 1, 1, 2))
    least = replica * random.choice((1, 1, 1, 2, 3))
    own = least + replica * random.choice((0, 0, 1, 3))
    made = claim(
        f"j{number}",
        least,
        own,
        own + replica * random.choice((0, 0, 2)),
        replica=replica,
        created=float(number),
        team=random.choice(sorted(teams)),
        owner=random.choice("xy"),
        priority=random.choice(PRIORITIES) if random.random() < 0.3 else "normal",
        resources=random.choice(({}, {"cpu": 2}, {"npu": 1}, {"cpu": 0.5})) if is_mixed else {},
    )
    work = made.max_ranks // replica
    times = (StepTime(replica, 1, work, 1.0), StepTime(made.max_ranks, 2, 1 + random.choice((0, 0.2, 2)), 1.0))
    if random.random() >= 0.8:
        return made, None
    exponent = random.randint(2, 6)
    hysteresis = {"rescales": (0, 0, 8, 16, 28)[number % 5], "cooldown_size": own if number % 3 == 2 else None}
    return replace(made, is_short=exponent < 4, yields_to_short_jobs=exponent > 4), (
        times,
        {"steps": 10.0**exponent, **hysteresis},
    )


def count_usage(claims, key):
    used = Counter()
    for item in claims:
        for node in item.staying:
            for name, units in item.needs:
                used[key(item, node), name] += units / UNIT
    return used


def check_bounds(claims, capacity, settings):
    totals = {node.id: node.total for node in capacity.nodes}
    for (node, name), amount in count_usage(claims, lambda _, node: node).items():
        assert amount <= totals[node][name], "a node is overbooked"
    for (team, name), amount in count_usage(claims, lambda item, _: item.team).items():
        assert amount <= settings.teams[team].limits.get(name, amount), "a limit is exceeded"


def check_guarantees(claims, settings):
    """With ranks of one size, no job waits that fits its team's unused quota."""
    used = count_usage(claims, lambda item, _: item.team)
    for item in claims:
        unused = settings.teams[item.team].quota.get("CPU", 0) - used[item.team, "CPU"]
        assert not item.is_waiting or item.min_ranks > unused, f"{item.job} waits within its quota"


def settle(claims, curves, cluster, now, is_deferred):
    """Run passes until nothing changes. A deferred review follows its pass, as on a large cluster."""
    capacity, settings, past, _ = cluster
    approval = Approval() if is_deferred else None
    history = DampingHistory()
    for number in range(MAX_PASSES):
        if settings.policy == "elastic":
            claims = [
                sized(item, *curves[item.job][0], **curves[item.job][1]) if curves[item.job] else item
                for item in claims
            ]
        history = count_losses(history, claims)
        inputs = damp_cycles(history, claims), capacity, settings, past, now + number
        offers = allocate(*inputs, approval=approval).offers
        used = approval
        history = note_offers(history, claims, offers)
        if is_deferred:
            approval = approve_suspensions(AllocationProblem(*inputs))
        after = [follow(item, offers[item.job], now + number) for item in claims]
        check_bounds(after, capacity, settings)
        if after == claims and approval == used:
            assert all(item.is_waiting or len(item.staying) >= item.min_ranks for item in claims)
            return claims
        claims = [replace(item, curve=None) for item in after]
    raise AssertionError("constant demand does not reach a constant allocation")


def run_cluster(seed):
    random = Random(seed)
    cluster = draw_cluster(random)
    claims = []
    curves = {}
    for turn in range(6):
        claims = [item for item in claims if item.is_waiting or random.random() < 0.8]
        for _ in range(random.randint(1, 3)):
            made, curves[made.job] = draw_job(random, len(curves), cluster[1].teams, cluster[3])
            claims.append(made)
        claims = settle(claims, curves, cluster, 100.0 * (turn + 1), is_deferred=seed % 2 == 0)
        if not cluster[3]:
            check_guarantees(claims, cluster[1])


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param([*range(100), *HARD_SEEDS], marks=pytest.mark.slow),
        pytest.param(range(10_000), marks=pytest.mark.endurance),
    ],
)
def test_limits_and_quotas_hold_and_constant_demand_reaches_a_constant_allocation(seeds):
    for seed in seeds:
        try:
            run_cluster(seed)
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error
