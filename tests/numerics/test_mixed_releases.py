"""Ranks of this tree and of an earlier release train, evaluate, save, restore and hash in one group."""

from contextlib import contextmanager

import msgspec
import pytest

from service.settings import ROOT
from tests.eventually import eventually
from tests.fork_servers import SERVERS
from tests.migrations.releases import LATEST, extract_release
from tests.numerics.runs import train
from tests.numerics.test_checkpoints import corrupt
from workers import local
from workers.common.local_spec import read_spec
from workers.common.storage.folder import FolderStorage
from workers.common.storage.index import is_indexed
from workers.common.storage.lineage import number_of, seal
from workers.common.storage.verifying import find
from workers.common.wire.forks import FIXED

pytestmark = [pytest.mark.mindspore, pytest.mark.cluster]
PROGRAM = ROOT / "tests" / "programs" / "exported"
COMBINED = ROOT / "tests" / "programs" / "combined"
FEATURES = {"steps": 24, "evaluate_every": 8, "keep_best": {"metric": "eval_loss"}, "checkpoint": {"every_steps": 8}}
FEATURES["audit"] = 0.2
RESTORED_STEP = 16


@pytest.fixture(scope="module")
def latest_tree(tmp_path_factory):
    return extract_release(LATEST, tmp_path_factory.mktemp("release"))


@contextmanager
def start_ranks(spec, code, scratch, trees, below=0):
    """Yield a run whose ranks are ready, each with the code of its own source tree."""
    run = local.LocalRun(spec, code, len(trees), scratch, SERVERS, started=0)
    run.below = below
    try:
        for tree in trees:
            with pytest.MonkeyPatch.context() as patch:
                patch.setitem(FIXED, "PYTHONPATH", str(tree))
                run.add()
        run.wait_all(("ready",))
        yield run
    finally:
        run.end()


def list_differences(first, second):
    """Return the entries of the numeric class and the probe that both ranks report, with different values."""
    entries, others = (report.numeric_class | report.probe for report in (first, second))
    return {name for name in entries.keys() & others.keys() if entries[name] != others[name]}


def summarize(result):
    return result.weights_sha256, result.ledger, result.evaluation, result.best, result.step_counts


@pytest.mark.sample(1)
@pytest.mark.parametrize("execution", ["graph", "blocks", "eager"])
def test_a_new_rank_joins_a_job_of_the_latest_release(execution, latest_tree, tmp_path):
    """The old rank leads and sends its state. Then the new one leads, and both restore their common checkpoint."""
    (gate := tmp_path / "gate").write_text("99")
    changes = FEATURES | {"execution": execution, "params": {"gate": str(gate)}}
    expected = summarize(train(COMBINED, 1, tmp_path / "alone", **changes).result)
    spec = read_spec(COMBINED) | changes

    gate.write_text("2")
    with start_ranks(spec, COMBINED, tmp_path / "run", [latest_tree, ROOT]) as run:
        old, new = run.ranks
        assert list_differences(old.report, new.report) <= {"rules"}, "the controller would reject the new rank"
        run.send_plan(1, [0])
        eventually(lambda: old.report.step >= 2, 60)
        run.send_plan(2)
        eventually(lambda: new.report.lived == 2, 60)
        (tmp_path / "open").write_text("99")
        (tmp_path / "open").replace(gate)  # the ranks must never read an empty file
        run.wait_all(("finished",), 2)
    assert 2 <= new.report.entered < RESTORED_STEP
    assert [summarize(rank.report.result) for rank in run.ranks] == [expected, expected]

    below = number_of(FolderStorage(tmp_path / "run" / "storage"), "local", RESTORED_STEP) + 1
    with start_ranks(spec, COMBINED, tmp_path / "run", [ROOT, latest_tree], below) as run:
        run.send_plan(1)
        run.wait_all(("finished",), 1)
    assert [rank.report.restored.step for rank in run.ranks] == [RESTORED_STEP, RESTORED_STEP]
    assert [summarize(rank.report.result) for rank in run.ranks] == [expected, expected]


@pytest.mark.parametrize("old_rank", [0, 1])
def test_either_release_publishes_and_both_skip_a_corrupt_checkpoint(old_rank, tmp_path, monkeypatch):
    """Release 6bc8056 wrote its shards without an index."""
    old_tree = extract_release("6bc8056", tmp_path)
    work_of = local.work_of
    storage = FolderStorage(tmp_path / "run" / "storage")
    monkeypatch.setattr(local, "work_of", lambda *args: msgspec.structs.replace(work_of(*args), legacy_numerics=True))
    spec = read_spec(PROGRAM) | {"params": {"kind": "sum"}, "layout": {"tensor": 2}, "checkpoint": {"every_steps": 1}}

    def train_together(old, below):
        trees = [old_tree if rank == old else ROOT for rank in range(2)]
        with start_ranks(spec, PROGRAM, tmp_path / "run", trees, below) as run:
            run.send_plan(1)
            run.wait_all(("finished",), 1)
        return {(rank.report.restored.step, rank.report.result.weights_sha256) for rank in run.ranks}

    ((_, digest),) = train_together(old_rank, 0)
    pieces = find(storage, "local", 3).manifest["pieces"]
    assert [is_indexed(piece) for piece in pieces] == [rank != old_rank for rank in range(2)]
    corrupt(storage, 3, min(pieces[1 - old_rank]["tensors"].keys() - pieces[old_rank]["tensors"].keys()))
    assert train_together(1 - old_rank, seal(storage, "local", 1, 3).number) == {(2, digest)}
