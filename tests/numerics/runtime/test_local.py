"""Local runs that share a folder keep their outputs separate."""

from functools import partial
from pathlib import Path

import pytest

from service.settings import ROOT
from tests.support.fork_servers import SERVERS
from tests.support.messages import has_code
from workers.common.local_spec import read_spec
from workers.common.storage.backends import open_storage
from workers.common.storage.checkpoints.loading import load_newest
from workers.common.storage.checkpoints.tensors import unpack
from workers.common.wire.protocol import Plan
from workers.local import run_local, train
from workers.numerics.state import sha256_of

pytestmark = [pytest.mark.mindspore]
TINY = ROOT / "tests" / "programs" / "tiny"


def test_each_run_leaves_its_own_checkpoint(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first, second = (
        train(TINY, 1, ["steps=2", f"params.learning_rate={rate}", "params.fault=talk"], tmp_path)
        for rate in (0.1, 0.2)
    )
    lines = capsys.readouterr().err.count("a sample that begins with")
    for place, ended in (tmp_path / "earlier-1", first), (tmp_path, second):
        saved = load_newest(open_storage(str(place / "storage")), "local", 100)
        weights = {name: value for name, value in saved.tensors.items() if "/" not in name}
        assert sha256_of(weights) == ended["weights_sha256"]
        assert sha256_of(unpack((place / "muster-export/weights.safetensors").read_bytes())) == ended["weights_sha256"]
        assert (place / "rank-0" / "output.log").read_text().count("a sample that begins with") == lines / 2


def test_a_rank_publishes_above_the_last_number_of_its_plan(tmp_path, monkeypatch):
    monkeypatch.setattr("workers.local.Plan", partial(Plan, last_number=7))
    run_local(read_spec(TINY, ["steps=1"]), TINY, 1, tmp_path, servers=SERVERS)
    assert open_storage(str(tmp_path / "storage")).list("jobs/local/lineage") == ["jobs/local/lineage/00000108.json"]


def test_redundant_model_parallel_ranks_cause_a_warning(tmp_path: Path) -> None:
    """Both ranks compute the whole network, so the second one only wastes capacity."""
    ended = run_local(read_spec(TINY, ["steps=1", "layout.tensor=2"]), TINY, 2, tmp_path, servers=SERVERS)
    assert any(has_code(note, "heard_note_alike", ranks=2) for note in ended.reports[0].notes)
