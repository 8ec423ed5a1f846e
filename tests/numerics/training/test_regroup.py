"""Losing, adding and removing real rank processes does not change the weights."""

import os
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from random import Random
from typing import Any

import pytest

from service.settings import ROOT
from tests.support.eventually import eventually
from tests.support.fork_servers import SERVERS
from tests.support.messages import has_code
from tests.support.ranks.runs import WRAPPED
from workers.common.local_spec import read_spec
from workers.common.storage.checkpoints.lineage import Checkpoint, read_lineage, select_valid_checkpoints
from workers.common.storage.folder import FolderStorage
from workers.common.wire.activity import Activity, read_page
from workers.common.wire.protocol import Layout
from workers.common.wire.reports import Result
from workers.local import LocalRun, run_local

pytestmark = [pytest.mark.mindspore]
TINY = ROOT / "tests" / "programs" / "tiny"
UNEVEN = {"samples": 101}
"""Each epoch ends with a partial batch, in which some ranks have no samples."""
SPEC: dict[str, Any] = read_spec(TINY) | {"epochs": 15, "pace_ms": 20, "params": UNEVEN}
STEPS = 60
WIDE = UNEVEN | {"width": 8192, "learning_rate": 0.001}
"""Large enough for the ranks to use shared memory instead of TCP."""


@cache
def undisturbed(folder: Path) -> Result:
    return run_local(SPEC | {"pace_ms": 0}, TINY, 1, folder, servers=SERVERS).result


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Result:
    return undisturbed(tmp_path_factory.mktemp("alone"))


@pytest.fixture(scope="module")
def wide_alone(tmp_path_factory: pytest.TempPathFactory) -> Result:
    folder = tmp_path_factory.mktemp("wide")
    return run_local(SPEC | {"pace_ms": 0, "params": WIDE}, TINY, 1, folder, servers=SERVERS).result


class Crew:
    """Rank processes with a stand-in controller. `spare` lists the hosts whose ranks are ready to join."""

    def __init__(self, run: LocalRun, spare: Sequence[int]) -> None:
        self.run = run
        self.spare = list(spare)
        self.generation = 0
        self.members: list[int] = []

    def go(self, members: Sequence[int], leaving: Sequence[int] = (), givers: Sequence[int] = ()) -> None:
        """Plan the next generation and wait until it trains."""
        self.generation += 1
        self.members = list(members)
        self.run.send_plan(self.generation, members, leaving, givers)
        self.run.wait_all(("training", "saving", "evaluating", "finished"), self.generation, members)

    def committed(self) -> int:
        return max(self.run.ranks[host].report.step for host in self.members)

    def until(self, step: int) -> None:
        eventually(lambda: self.committed() >= step, 60)

    def kill(self, host: int, number: int = signal.SIGKILL) -> None:
        os.kill(self.run.ranks[host].report.pid, number)

    def parked(self, hosts: Sequence[int]) -> None:
        self.run.wait_all(("parked",), self.generation, hosts)

    def add(self) -> int:
        return self.spare.pop(0)

    def result(self) -> Result:
        self.run.wait_all(("finished",), self.generation, self.members)
        first, *others = [self.run.ranks[host].report.result for host in self.members]
        assert first is not None
        assert all(other is not None and like(other, first) for other in others)
        return first

    def points(self) -> dict[int, set[float]]:
        found: dict[int, set[float]] = {}
        for rank in self.run.ranks:
            for record in rank.records:
                if record.name == "loss":
                    found.setdefault(record.step, set()).add(record.value)
        return found


@contextmanager
def crew(
    folder: Path,
    ranks: int,
    spare: int,
    code: Path = TINY,
    others: Sequence[Layout] = (),
    kind: type[LocalRun] = LocalRun,
    **changes: Any,
) -> Iterator[Crew]:
    """Start training ranks and spare ones: first those of this layout, then those of other layouts."""
    run = kind(SPEC | changes, code, ranks, folder, SERVERS)
    try:
        joining = [run.add(layout) for layout in (*[None] * spare, *others)]
        run.wait_all(("ready",))
        made = Crew(run, joining)
        made.go(range(ranks))
        yield made
    finally:
        run.end()


def like(result: Result, alone: Result) -> bool:
    return (result.weights_sha256, result.ledger, result.samples) == (alone.weights_sha256, alone.ledger, alone.samples)


@pytest.mark.endurance
def test_hierarchical_all_reduce_gives_the_same_weights(tmp_path: Path) -> None:
    many = {"shards": 36, "shard_batch": 2, "epochs": None, "steps": 6, "pace_ms": 0, "ranks": {"max": 36}}
    one, each = (run_local(SPEC | many, TINY, ranks, tmp_path / str(ranks), servers=SERVERS) for ranks in (1, 36))
    assert like(each.result, one.result)


@pytest.mark.endurance
def test_survivors_continue_and_send_the_state_to_a_joining_rank(tmp_path: Path, alone: Result) -> None:
    with crew(tmp_path, 3, 1) as made:
        made.until(10)
        made.kill(1)
        made.parked([0, 2])
        before = made.committed()
        made.go([0, 2])
        assert made.committed() >= before, "no committed step is redone"
        newcomer = made.add()
        made.go([0, 2, newcomer])
        made.until(made.committed() + 3)
        made.kill(0)
        made.parked([2, newcomer])
        made.go([2, newcomer])
        assert like(made.result(), alone)
        points = made.points()
        assert sorted(points) == list(range(1, STEPS + 1))
        assert all(len(values) == 1 for values in points.values()), "one value a step, whoever computed it"


@pytest.mark.parametrize("transfer_mode", [pytest.param("", marks=pytest.mark.endurance), "copied"])
def test_scale_up_and_down_happen_between_steps(
    transfer_mode: str, tmp_path: Path, alone: Result, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MUSTER_TRANSFER_MODE", transfer_mode)
    with crew(tmp_path, 1, 2) as made:
        made.until(5)
        first = made.add()
        second = made.add()
        made.go([0, first, second])
        made.until(made.committed() + 5)
        made.go([second], leaving=[0, first])
        made.run.wait_all(("stopped",), made.generation, [0, first])
        assert like(made.result(), alone)


def test_joining_rank_without_a_state_holder_fails(tmp_path: Path) -> None:
    """No previous member is alive and the plan names no checkpoint, so the rank must not train."""
    with crew(tmp_path, 1, 1, params={}) as made:
        made.until(5)
        newcomer = made.add()
        made.kill(0)
        made.run.send_plan(2, [newcomer])
        report = made.run.ranks[newcomer]
        eventually(lambda: report.report.failure is not None, 30)
        assert report.report.failure is not None
        assert has_code(report.report.failure.summary, "refused_holders")


@pytest.mark.parametrize(
    "is_growth", [True, pytest.param(False, marks=pytest.mark.endurance)], ids=["growth", "shrink"]
)
def test_rank_death_during_a_generation_switch(tmp_path: Path, alone: Result, is_growth: bool) -> None:
    """A rank dies while the others switch generations, and the next plan recovers."""
    with crew(tmp_path, 3, 1) as made:
        made.until(8)
        made.kill(1, signal.SIGSTOP)
        newcomer = made.add()
        members, leaving = ([0, 1, 2, newcomer], []) if is_growth else ([0, 1], [2])
        made.run.send_plan(2, members, leaving)
        made.generation = 2
        made.kill(1)
        rest = [0, 2, newcomer] if is_growth else [0]
        made.go(rest, leaving)
        assert like(made.result(), alone)


@pytest.mark.endurance
def test_rank_death_during_rendezvous_leads_to_another_plan(tmp_path: Path, alone: Result) -> None:
    with crew(tmp_path, 3, 1) as made:
        made.until(8)
        made.kill(2)
        made.parked([0, 1])
        made.kill(1, signal.SIGSTOP)
        made.run.send_plan(2, [0, 1])  # rank 1 is stopped and does not respond
        made.generation = 2
        newcomer = made.add()
        made.kill(1)
        made.go([0, newcomer])
        assert like(made.result(), alone)


@pytest.mark.parametrize(
    "phase",
    [
        Activity.SEND,
        *[
            pytest.param(phase, marks=pytest.mark.endurance)
            for phase in (Activity.COMPUTE, Activity.GATHER, Activity.APPLY, Activity.SAVE)
        ],
    ],
)
def test_resumed_stale_rank_cannot_affect_the_job(tmp_path: Path, wide_alone: Result, phase: Activity) -> None:
    """A stopped rank resumes after its peers have regrouped.

    It must find its connections closed, discard what it reads from shared memory, and publish no stale checkpoint.
    """
    with crew(tmp_path, 3, 1, checkpoint={"every_steps": 4}, params=WIDE) as made:
        made.until(9)
        page = made.run.ranks[0].process.folder / "phase"
        until = time.monotonic() + 20
        while read_page(page)[0] is not phase and time.monotonic() < until:
            pass
        made.kill(0, signal.SIGSTOP)
        made.go([1, 2])
        made.until(made.committed() + 6)
        newcomer = made.add()
        made.go([1, 2, newcomer])
        made.kill(0, signal.SIGCONT)
        eventually(lambda: made.run.ranks[0].report.state == "parked", 30)
        assert like(made.result(), wide_alone)
        lineage = select_valid_checkpoints(read_lineage(FolderStorage(tmp_path / "storage"), "local"))
        steps = [entry.step for entry in lineage if isinstance(entry, Checkpoint)]
        assert steps == sorted(steps)
        assert steps[-1] == STEPS


@pytest.mark.parametrize(
    "step", [12, pytest.param(STEPS, marks=pytest.mark.endurance)], ids=["before the next save", "at the end"]
)
def test_dead_checkpoint_writer_does_not_block(tmp_path: Path, alone: Result, step: int) -> None:
    """The publisher is waiting for the dead writer's shard, but still accepts the next plan."""
    stuck = UNEVEN | {"path": str(TINY / "program.py"), "stuck": ["rank-1", step]}
    with crew(tmp_path, 3, 0, WRAPPED, checkpoint={"every_steps": 4}, params=stuck) as made:
        made.until(step - 1)
        time.sleep(1)
        made.kill(1)
        made.parked([0, 2])
        made.go([0, 2])
        assert like(made.result(), alone)


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.endurance)])
def test_random_failures_and_rescales_preserve_the_weights(
    tmp_path: Path, alone: Result, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Uses the sparse topology of the hierarchical all-reduce. Each ended generation must be freed at once."""
    monkeypatch.setattr("workers.numerics.grid.MAX_MESH", 1)
    random = Random(seed)
    params = UNEVEN | {"path": str(TINY / "program.py"), "checks_release": True}
    with crew(tmp_path, 3, 3, WRAPPED, checkpoint={"every_steps": 3}, params=params) as made:
        for _ in range(8):
            made.until(made.committed() + random.randint(1, 4))
            if random.random() < 0.5 and len(made.members) > 1:
                lost = random.choice(made.members)
                made.kill(lost)
                rest = [host for host in made.members if host != lost]
                made.parked(rest)
                made.go(rest)
            elif random.random() < 0.5 and len(made.members) > 1:
                leaves = random.choice(made.members)
                made.go([host for host in made.members if host != leaves], leaving=[leaves])
            elif made.spare:
                made.go([*made.members, made.add()])
        assert like(made.result(), alone)
        points = made.points()
        assert sorted(points) == list(range(1, STEPS + 1))
        assert all(len(values) == 1 for values in points.values())
        lineage = select_valid_checkpoints(read_lineage(FolderStorage(tmp_path / "storage"), "local"))
        steps = [entry.step for entry in lineage if isinstance(entry, Checkpoint)]
        assert steps == sorted(steps)
