"""Parameters keep the names that `build` gave them, although MindSpore renames those of a sliced container."""

import pytest

from service.settings import ROOT
from tests.numerics.training.test_export import export
from tests.support.ranks.runs import train

pytestmark = pytest.mark.mindspore
PROGRAM = ROOT / "tests" / "programs" / "renaming"
NAMES = {
    "embed.embedding_table",
    *(f"layers.{outer}.layers.{inner}.0.{name}" for outer in "01" for inner in "01" for name in ("weight", "bias")),
}


@pytest.mark.parametrize("prefix", ["", pytest.param("model.", marks=pytest.mark.sample(1, group="renaming"))])
def test_graph_mode_conforms_and_exports_the_names_that_the_optimizer_factory_leaves(prefix, tmp_path, monkeypatch):
    monkeypatch.delenv("MUSTER_CONFORMANCE")
    [verdict] = train(PROGRAM, 1, tmp_path, params={"prefix": prefix}).result.conformance
    assert verdict.outcome == "passed", verdict.text
    assert export(tmp_path).keys() == {prefix + name for name in NAMES}


@pytest.mark.sample(1, group="renaming")
def test_sharded_weights_keep_their_names_in_a_branch_that_the_trace_did_not_take(tmp_path):
    fields = {"execution": "eager", "params": {"is_late": True, "prefix": "model."}}
    sharded = train(PROGRAM, 2, tmp_path / "sharded", layout={"weights": 2}, **fields)
    assert export(tmp_path / "sharded").keys() == NAMES
    assert sharded.result.weights_sha256 == train(PROGRAM, 1, tmp_path / "whole", **fields).result.weights_sha256
