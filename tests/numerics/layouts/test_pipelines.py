"""Data flow, buffers and repeated calls across pipeline stages, compared with plain MindSpore."""

import pytest

from service.settings import ROOT
from tests.numerics.programs.patterns import Case, find_failures
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import train

pytestmark = [pytest.mark.mindspore]
CODE = ROOT / "tests" / "programs" / "patterns"


def describe(features, layers="Plain"):
    return {"layers": layers.split(), "features": [name for name in features.split(", ") if name]}


def test_programs_match_plain_mindspore(tmp_path):
    stages = ("most stages",)
    buffers = describe("twice", "UpdatedThenUsed UsedThenUpdated ViewedAndReplaced")
    readers = "pseudo labels", "rare skip", "numpy, detached weight"
    cases = [
        *(Case(describe(features), layouts=stages) for features in (*readers, "ema", "ema first, running mean")),
        Case(describe("borrow, layer buffer", "Borrowing"), layouts=stages),
        Case(describe("", "Folded"), layouts=stages),
        Case(buffers, layouts=("one rank", "interleaved")),
        Case(describe("twice, detach, lengths, residual, shared activation", "Plain Normalized")),
        Case(describe("sequential, dense before dropout", "Plain SharedActivation"), layouts=("one rank",)),
        Case(describe("sequential, no dropout", "UpdatedThenUsed Plain"), "graph", ("two stages",)),
    ]
    assert find_failures(cases, tmp_path) == []


@pytest.mark.parametrize("part", ["expressions", pytest.param("operators", marks=pytest.mark.endurance)])
def test_data_flow_is_followed_exactly(part, tmp_path):
    run_module("tests.numerics.programs.flow_check", part, folder=tmp_path)


@pytest.mark.parametrize(
    "fields",
    [
        {},
        pytest.param({"environment": {"MUSTER_TRANSFER_MODE": "copied"}}, marks=pytest.mark.endurance),
        pytest.param({"execution": "blocks", "compress": {"activations": "fp16"}}, marks=pytest.mark.endurance),
        pytest.param({"compress": {"gradients": "1bit"}}, marks=pytest.mark.endurance),
    ],
)
def test_ranks_share_repeated_calls_and_buffers(fields, tmp_path):
    fields = fields | {"params": describe("twice, lengths, ema, threshold, detached weight", "Folded UpdatedThenUsed")}
    alone = train(CODE, 1, tmp_path / "alone", **fields).result
    assert train(CODE, 3, tmp_path / "spread", layout={"stages": 3}, **fields).result == alone
