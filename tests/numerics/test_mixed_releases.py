"""Ranks of this tree and of release 6bc8056 save, restore and hash together."""

import msgspec
import pytest

from service.settings import ROOT
from tests.fork_servers import SERVERS
from tests.migrations.releases import extract_release
from tests.numerics.test_checkpoints import corrupt
from workers import local
from workers.common.local_spec import read_spec
from workers.common.storage.folder import FolderStorage
from workers.common.storage.index import is_indexed
from workers.common.storage.lineage import seal
from workers.common.storage.verifying import find
from workers.common.wire.forks import FIXED

pytestmark = [pytest.mark.mindspore, pytest.mark.cluster]
PROGRAM = ROOT / "tests" / "programs" / "exported"


@pytest.mark.parametrize("old_rank", [0, 1])
def test_either_release_publishes_and_both_skip_a_corrupt_checkpoint(old_rank, tmp_path, monkeypatch):
    old_tree = extract_release("6bc8056", tmp_path)
    work_of = local.work_of
    storage = FolderStorage(tmp_path / "run" / "storage")
    monkeypatch.setattr(local, "work_of", lambda *args: msgspec.structs.replace(work_of(*args), legacy_numerics=True))
    spec = read_spec(PROGRAM) | {"params": {"kind": "sum"}, "layout": {"tensor": 2}, "checkpoint": {"every_steps": 1}}

    def train(old, below):
        run = local.LocalRun(spec, PROGRAM, 2, tmp_path / "run", SERVERS, started=0)
        run.below = below
        try:
            for rank in range(2):
                monkeypatch.setitem(FIXED, "PYTHONPATH", str(old_tree if rank == old else ROOT))
                run.add()
            run.wait_all(("ready",))
            run.send_plan(1)
            run.wait_all(("finished",), 1)
        finally:
            run.end()
        return {(rank.report.restored.step, rank.report.result.weights_sha256) for rank in run.ranks}

    ((_, digest),) = train(old_rank, 0)
    pieces = find(storage, "local", 3).manifest["pieces"]
    assert [is_indexed(piece) for piece in pieces] == [rank != old_rank for rank in range(2)]
    corrupt(storage, 3, min(pieces[1 - old_rank]["tensors"].keys() - pieces[old_rank]["tensors"].keys()))
    assert train(1 - old_rank, seal(storage, "local", 1, 3).number) == {(2, digest)}
