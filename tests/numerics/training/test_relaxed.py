"""With `determinism: relaxed`, real ranks of different instruction sets keep their replicas identical."""

import json
from collections import defaultdict

import pytest

from service.settings import ROOT
from tests.numerics.layouts.test_resharding import REPLICATED, STAGES, TENSOR, ZERO, change_layout, wait_steps
from tests.numerics.training.test_regroup import crew
from tests.support.eventually import eventually
from tests.support.fork_servers import SERVERS
from workers.common.local_spec import read_spec
from workers.common.storage.checkpoints.lineage import seal
from workers.common.storage.folder import FolderStorage
from workers.local import LocalRun, run_local

pytestmark = [pytest.mark.mindspore]
MIXED = ROOT / "tests" / "programs" / "mixed"
SPEC = read_spec(MIXED) | {"epochs": None, "pace_ms": 0, "params": {}, "seed": 0}
OLD_CPU = {"ONEDNN_MAX_CPU_ISA": "SSE41", "OPENBLAS_CORETYPE": "Nehalem"}
"""Instruction sets without fused multiply-add, so that results differ from both AVX2 and AVX-512."""


class MixedRun(LocalRun):
    """A run in which some hosts have an old CPU."""

    old_hosts = (1, 3)

    def _start(self, host, layout, mesh_position):
        self.spec = self.spec.model_copy(update={"environment": OLD_CPU if host in self.old_hosts else {}})
        return super()._start(host, layout, mesh_position)


def find_differences(folder):
    """Return each (generation, step, tensor) for which ranks recorded different values."""
    seen = defaultdict(list)
    for path in folder.glob("state-*"):
        for generation, step, digests in map(json.loads, path.read_text().split("\n")[:-1]):
            for name, digest in digests.items():
                seen[generation, step, name].append(digest)
    assert any(len(values) > 1 for (_, step, _), values in seen.items() if step > 0), "no replicas were compared"
    return {key for key, values in seen.items() if len(set(values)) > 1}


def list_losses(records):
    return [value for _, value in sorted({item.step: item.value for item in records if item.name == "loss"}.items())]


def test_replicas_stay_identical_when_the_sender_dies(tmp_path):
    (tmp_path / "slow").touch()
    spec = SPEC | {"execution": "blocks", "params": {"folder": str(tmp_path)}}
    with crew(tmp_path / "run", 3, 0, MIXED, kind=MixedRun, **spec) as made:
        native, old = (rank.report for rank in made.run.ranks[:2])
        assert native.numeric_class != old.numeric_class
        assert native.probe["gradient"] != old.probe["gradient"], "the classes compute differently"
        made.until(3)
        (tmp_path / f"kill-{made.run.ranks[2].report.pid}").touch()
        made.parked([0, 1])
        made.go([0, 1])
        (tmp_path / "slow").unlink()
        result = made.result()
        records = made.run.ranks[0].records
    assert not find_differences(tmp_path)
    strict = run_local(spec | {"determinism": "strict", "params": {}}, MIXED, 1, tmp_path / "strict", servers=SERVERS)
    assert (result.ledger, result.samples) == (strict.result.ledger, strict.result.samples)
    assert (result.bitwise_reproducible, strict.result.bitwise_reproducible) == (False, True)
    assert list_losses(records) == pytest.approx(list_losses(strict.records), rel=1e-3)
    assert "metric" not in {item.kind for item in records}, "a repeated step may give other values"


@pytest.mark.endurance
def test_replicas_stay_identical_in_every_layout_but_not_without_synchronization(tmp_path):
    spec = SPEC | {"execution": "blocks", "steps": 100_000, "params": {"folder": str(tmp_path)}}
    (tmp_path / "slow").touch()
    with crew(tmp_path / "run", 2, 0, MIXED, kind=MixedRun, **spec) as made:
        wait_steps(made.run, 1)
        for layout in (TENSOR, STAGES, ZERO, REPLICATED):
            change_layout(made.run, layout)
        made.generation = made.run.ranks[0].report.generation
        joining = made.run.add()
        made.run.wait_all(("ready",), hosts=[joining])
        made.go([1, joining], leaving=[0], givers=[0, 1])
        made.until(made.committed() + 3)
        assert not find_differences(tmp_path)
        (tmp_path / "unsynchronized").touch()
        eventually(lambda: find_differences(tmp_path), 30)


@pytest.mark.endurance
@pytest.mark.parametrize(("execution", "transfer"), [("graph", ""), ("blocks", "copied")])
def test_sharded_optimizer_survives_a_death_during_synchronization(tmp_path, monkeypatch, execution, transfer):
    monkeypatch.setenv("MUSTER_TRANSFER_MODE", transfer)
    (tmp_path / "slow").touch()
    spec = SPEC | {"execution": execution, "layout": {"optimizer": 2}, "params": {"folder": str(tmp_path)}}

    class OneOldReplica(MixedRun):
        old_hosts = (2, 3)

    with crew(tmp_path / "run", 4, 0, MIXED, kind=OneOldReplica, **spec) as made:
        made.until(3)
        (tmp_path / f"kill-{made.run.ranks[2].report.pid}").touch()
        made.parked([0, 1, 3])
        made.go([0, 1])
        (tmp_path / "slow").unlink()
        assert made.result().steps == SPEC["steps"]
    assert not find_differences(tmp_path)


@pytest.mark.endurance
def test_one_class_gives_the_strict_weights_and_a_strict_continuation_stays_marked(tmp_path):
    spec = SPEC | {"execution": "blocks", "steps": 5}
    relaxed = run_local(spec, MIXED, 2, tmp_path / "run", servers=SERVERS).result
    strict = run_local(spec | {"determinism": "strict"}, MIXED, 1, tmp_path / "strict", servers=SERVERS).result
    assert relaxed.weights_sha256 == strict.weights_sha256

    class Continuation(LocalRun):
        below = seal(FolderStorage(tmp_path / "run" / "storage"), "local", 1, 3).number

    with crew(tmp_path / "run", 1, 0, MIXED, kind=Continuation, **spec | {"determinism": "strict", "steps": 8}) as made:
        assert not made.result().bitwise_reproducible
        assert made.run.ranks[0].report.restored.step == 5
