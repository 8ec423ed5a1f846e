"""The elastic policy's hysteresis, which rises with a job's recent rescales."""

import pytest

from benchmarks.studies.scheduler.product import Muster
from benchmarks.studies.scheduler.simulation import simulate
from benchmarks.studies.scheduler.workloads import Submission
from service.control.scheduling.claims import claim_of
from service.control.state.job import Phase, Snapshot, StepTime
from tests.support.builders import at, capacity, host, job, live, spec
from tests.unit.service.control.scheduling.builders import ELASTIC, claim, config, offers_for, sized, team
from tests.unit.service.control.scheduling.test_elastic import LINEAR, assign

MINUTE = 60
DAY = 86400


@pytest.mark.parametrize(("rescales", "ranks"), [(0, 1), (25, 8), (10_000, 8)])
def test_a_job_that_was_rescaled_often_keeps_its_ranks_from_a_shorter_one(rescales, ranks):
    holder = sized(claim("long", 1, 8, on="a" * 8), LINEAR, steps=1e6, rescales=rescales)
    short = sized(claim("short", 1, 8, on="a"), LINEAR, steps=1e3)
    assert assign([holder, short], capacity(a=9)) == {"long": ranks, "short": 9 - ranks}


@pytest.mark.parametrize(
    ("other", "teams"),
    [
        pytest.param(claim("other", 4), (), id="minimum size"),
        pytest.param(sized(claim("other", 1, 4, priority="high")), (), id="priority"),
        pytest.param(sized(claim("other", 1, 4, team="owners")), (team("owners", 4),), id="quota"),
        pytest.param(sized(claim("other", 1, 8, on="b", team="peers"), LINEAR), (team("peers"),), id="fair share"),
        pytest.param(claim("other", team="peers"), (team("default", limit=4), team("peers")), id="limit"),
    ],
)
def test_it_still_shrinks_for_the_rights_of_others(other, teams):
    holder = sized(claim("long", 1, 8, on="a" * 8), LINEAR, steps=1e6, rescales=100)
    assert assign([holder, other], capacity(a=8, b=len(other.staying)), config(*teams))["long"] == 4


@pytest.mark.parametrize(
    ("rescales", "idle_seconds", "aim", "devices", "ranks"),
    [
        pytest.param(0, 0, 2, 4, 4, id="never rescaled"),
        pytest.param(20, 139 * MINUTE, 2, 4, 2, id="small gain during the cooldown"),
        pytest.param(20, 141 * MINUTE, 2, 4, 4, id="small gain after the cooldown"),
        pytest.param(20, 0, 2, 8, 8, id="large gain"),
        pytest.param(26, 0, 2, 8, 2, id="large gain beyond the budget"),
        pytest.param(26, 0, 4, 4, 4, id="replacement of lost ranks"),
        pytest.param(1000, DAY + 1, 2, 4, 4, id="rescales of earlier days"),
    ],
)
def test_growth_during_the_cooldown_needs_a_large_gain(rescales, idle_seconds, aim, devices, ranks):
    made = spec(ranks={"initial": 1, "max": 8}, shards=8)
    row = job(Phase.RUNNING, spec=made, step_times=(LINEAR,), steps_total=10**6, aim=aim)
    snapshot = Snapshot(row, live(), (host(1), host(2)), rescaled_at=(at(0),) * rescales)
    assert assign([claim_of(snapshot, ELASTIC, at(idle_seconds))], capacity(a=devices)) == {"j1": ranks}


@pytest.mark.parametrize(("rescales", "other_rescales", "moves"), [(0, 0, True), (0, 12, False), (26, 0, False)])
def test_a_job_that_was_rescaled_often_is_not_moved(rescales, other_rescales, moves):
    times = StepTime(1, 1, 2.0, 1.0), StepTime(2, 2, 1.5, 1.0)
    heavy = sized(claim("heavy", 1, 2, on="ab"), *times, rescales=rescales)
    other = sized(claim("other", 1, 2, on="ba"), StepTime(1, 1, 2.0, 1.0), rescales=other_rescales)
    offers = offers_for([heavy, other], capacity(a=2, b=2), ELASTIC)
    assert [bool(offers[name].released) for name in ("heavy", "other")] == [moves, moves]


@pytest.mark.slow
def test_a_long_job_does_not_absorb_every_arrival_and_departure():
    """Without the hysteresis, each short job rescales the long one twice."""

    def submit(name, time, ranks, steps):
        sizes = [(nodes, count) for nodes in range(1, 17) for count in range(1, ranks + 1)]
        return Submission(name, time, ranks, ranks, steps, {size: (1.0, -(-ranks // size[1])) for size in sizes})

    shorts = [submit(f"short-{number}", 150.0 * number, 4, 30) for number in range(1, 17)]
    long, *_ = simulate([submit("long", 0.0, 64, 2400), *shorts], Muster("elastic"))
    assert 20 <= long.rescales <= 30
