"""In-memory resharding between layouts does not change the weights."""

from pathlib import Path
from typing import Any

import pytest

from tests.numerics.training.test_regroup import SPEC, crew, like
from tests.support.fork_servers import SERVERS
from tests.support.ranks.runs import SPREAD
from workers.common.jobfolder.jobfile import read_spec
from workers.common.wire.protocol import Layout
from workers.common.wire.reports import Result
from workers.host.process import RankProcess
from workers.local import LocalRun, run_local

pytestmark = [pytest.mark.mindspore]


def fields(**changes: Any) -> dict[str, Any]:
    return read_spec(SPREAD)[0] | {"epochs": None, "steps": 40, "pace_ms": 20, "params": {}} | changes


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Result:
    return run_local(SPEC | fields(pace_ms=0), SPREAD, 1, tmp_path_factory.mktemp("alone"), servers=SERVERS).result


@pytest.mark.endurance
def test_layout_changes_preserve_the_weights(alone: Result, tmp_path: Path) -> None:
    parts = Layout(tensor=2)
    copies = Layout(optimizer=2)
    with crew(tmp_path, 1, 0, SPREAD, [*[parts] * 2, *[copies] * 2], **fields()) as made:
        for count in (2, 2):
            before = made.members
            taking = [made.add() for _ in range(count)]
            made.until(made.committed() + 3)
            done = made.committed()
            made.go(taking, leaving=before, givers=before)
            assert made.committed() >= done, "no committed step is redone"
        ended = made.result()
    assert like(ended, alone)
    assert set(made.points()) == set(range(1, ended.steps + 1))


def test_senders_continue_after_a_failed_handover(alone: Result, tmp_path: Path) -> None:
    with crew(tmp_path, 2, 0, SPREAD, [Layout()], **fields(layout={"tensor": 2})) as made:
        made.until(3)
        before = made.members
        taker = made.add()
        made.kill(taker)
        made.generation += 1
        made.run.send_plan(made.generation, [taker], leaving=before, givers=before)
        made.parked(before)
        made.go(before)
        assert like(made.result(), alone)


class SecondPartitionSpares(LocalRun):
    """A run whose spare ranks all build the second partition."""

    def _start(self, host: int, layout: Layout, mesh_position: int) -> RankProcess:
        return super()._start(host, layout, min(host, 1))


@pytest.mark.parametrize("transfer_mode", [pytest.param("", marks=pytest.mark.endurance), "copied"])
def test_sole_holder_hands_its_partition_to_a_joining_rank(
    transfer_mode: str, alone: Result, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MUSTER_TRANSFER_MODE", transfer_mode)
    with crew(tmp_path, 2, 1, SPREAD, kind=SecondPartitionSpares, **fields(layout={"tensor": 2})) as made:
        made.until(5)
        made.go([0, made.add()], leaving=[1], givers=[0, 1])
        assert like(made.result(), alone)


@pytest.mark.parametrize("ends_whole", [pytest.param(True, marks=pytest.mark.endurance), False])
def test_survivor_trains_as_a_degraded_replica(ends_whole: bool, alone: Result, tmp_path: Path) -> None:
    """One rank of two two-rank replicas dies, and the survivor of that replica then holds the whole network."""
    spare = 2 if ends_whole else 0
    with crew(tmp_path, 4, spare, SPREAD, [Layout()], **fields(layout={"tensor": 2})) as made:
        made.until(3)
        made.kill(3)
        made.parked([0, 1, 2])
        made.go([0, 1])
        made.until(made.committed() + 3)
        again = [made.add() for _ in range(spare)]
        smaller = made.add()
        made.go([0, 1, smaller], givers=[0, 1])
        made.until(made.committed() + 5)
        if ends_whole:
            made.go([0, 1, *again], leaving=[smaller])
        assert like(made.result(), alone)
        points = made.points()
    assert sorted(points) == list(range(1, alone.steps + 1)), "no committed step is redone"
