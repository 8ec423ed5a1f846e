"""Fault scheduling and reports of drills."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from service.control.health.drill import Drill, Fault, Strike, is_over, outcomes, plan_next_fault
from service.control.state.job import GenerationState, Phase, Snapshot
from service.errors import Conflict
from service.store.job_state.drills import DrillStore
from service.store.resources.cordons import CordonStore
from tests.support.api.bench import Bench
from tests.support.builders import NOW, at, generation, host, job, live, spec
from tests.support.messages import has_code

STRIKE = Strike(0, "kill", 2, 1, 1, at(10))
DRILL = Drill(1, "j1", ("kill", "stop"), 7)
TWO = job(Phase.RUNNING, generation=1)
HOSTS = (host(1), host(2))


def test_fault_is_injected_once_all_ranks_train_steadily() -> None:
    rows = Snapshot(TWO, live(), HOSTS)
    assert plan_next_fault(DRILL, rows, 1, at(1), 0.9) is None
    assert plan_next_fault(DRILL, rows, 1, at(3), 0.9) == Strike(0, "kill", 2, 1, 1, at(3))
    alone = Snapshot(TWO, live(hosts=(1,)), HOSTS[:1])
    assert plan_next_fault(DRILL, alone, 1, at(30), 0.9) is None
    assert plan_next_fault(DRILL, alone, 1, at(61), 0.9) is not None, "no room for more: it goes on with what there is"
    assert plan_next_fault(DRILL, replace(rows, next=generation(2)), 1, at(30), 0.0) is None


def test_backward_clock_jump_does_not_block_a_drill() -> None:
    struck = replace(DRILL, strikes=(replace(STRIKE, at=at(3600)),))
    assert plan_next_fault(struck, Snapshot(TWO, live(), HOSTS), 1, at(30), 0.0) is not None


def test_last_replica_is_spared_with_a_reason() -> None:
    alone = Snapshot(TWO, live(hosts=(1,)), (host(1),))
    spared = plan_next_fault(DRILL, alone, 1, at(61), 0.0)
    assert spared is not None
    assert has_code(spared.skip_reason, "only_rank")
    together = Snapshot(TWO, live(), HOSTS)
    spared = plan_next_fault(replace(DRILL, faults=("node",)), together, 1, at(3), 0.0)
    assert spared is not None
    assert has_code(spared.skip_reason, "one_node")


@pytest.mark.parametrize(
    ("fault", "nodes", "is_spared"),
    [
        ("kill", "aabb", False),
        ("node", "aabb", False),
        ("node", "abba", False),
        ("node", "abab", True),
        ("kill", "aa", True),
        ("stop", "aa", True),
        ("drain", "aa", False),
    ],
)
def test_last_holder_of_a_partition_is_spared(fault: Fault, nodes: str, is_spared: bool) -> None:
    """Mesh positions alternate between 0 and 1, so with `abab` each node holds one partition twice."""
    hosts = tuple(
        replace(host(number, node=node), mesh_position=(number - 1) % 2) for number, node in enumerate(nodes, 1)
    )
    pairs = replace(TWO, spec=spec(layout={"tensor": 2}, ranks={"initial": len(nodes)}))
    rows = Snapshot(pairs, live(hosts=tuple(each.number for each in hosts)), hosts)
    strike = plan_next_fault(replace(DRILL, faults=(fault,)), rows, 1, at(3), 0.0)
    assert strike is not None
    assert (has_code(strike.skip_reason, "last_holder")) is is_spared


def test_fault_ends_when_the_job_trains_without_its_target() -> None:
    assert not is_over(STRIKE, Snapshot(TWO, live(), ()), 1, at(11))
    assert not is_over(STRIKE, Snapshot(replace(TWO, phase=Phase.REGROUPING), live(2, (1,)), ()), 1, at(11))
    assert is_over(STRIKE, Snapshot(TWO, live(2, (1,)), ()), 1, at(11))
    assert is_over(STRIKE, Snapshot(TWO, live(), ()), 1, at(400)), "nothing came of it"
    of_controller = replace(STRIKE, fault="controller")
    assert [is_over(of_controller, Snapshot(TWO, live(), ()), term, at(11)) for term in (1, 2)] == [False, True]


def test_report_has_recovery_times_and_repeated_steps() -> None:
    ended = live(1, state=GenerationState.ENDED, ended_at=at(10.5), ended_step=30)
    after = live(2, (1,), planned_at=at(10.1), live_at=at(10.5), from_step=28)
    (found,) = outcomes(replace(DRILL, strikes=(STRIKE,)), [ended, after])
    assert [found.found, found.back] == pytest.approx([0.1, 0.5])
    assert found.redone == 2


@pytest.mark.parametrize(("outcome", "found"), [("CORRUPTION", 1.0), ("RANK_CRASH", None)])
def test_only_a_failed_audit_detects_a_corrupt_rank(outcome, found):
    generations = [live(1, outcome=outcome), live(2, (3, 4), planned_at=at(11))]
    assert outcomes(replace(DRILL, strikes=(replace(STRIKE, fault="corrupt"),)), generations)[0].found == found


@pytest.fixture
def bench(tmp_path: Path, database: str | None) -> Iterator[Bench]:
    made = Bench(tmp_path, database)
    yield made
    made.close()


def test_drills_are_exclusive_and_do_not_quarantine_nodes(bench: Bench) -> None:
    made = bench.submit().json()["id"]
    stores = bench.lead()
    store = DrillStore(bench.engine)
    store.begin(made, ["kill"], 1, None, NOW)
    with pytest.raises(Conflict, match="drill in progress"):
        store.begin(made, ["kill"], 1, None, NOW)
    drill = store.list_active()[made]
    store.strike(drill, replace(STRIKE, term=stores.jobs.term), NOW)
    assert store.list_active()[made].strikes[0].fault == "kill"
    assert CordonStore(bench.engine).list_witnesses(NOW) == {}
    store.end(drill, stores.jobs.term, NOW)
    assert store.list_active() == {}
    store.begin(made, ["stop"], 1, None, NOW)
