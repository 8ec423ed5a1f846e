"""Common styles of networks, losses and optimizers train correctly, or are refused with a remedy.

All run in one process with 1, 2 and 3 simulated ranks (one_process.py).
"""

import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from service.settings import ROOT
from tests.support.messages import pattern
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import list_selected

pytestmark = [pytest.mark.mindspore, pytest.mark.slow]
CELLS = ROOT / "tests" / "programs" / "cells"

TRAINED = {
    "cells": "subclasses of nn.Dropout, dropouts of channels, ops.dropout",
    "primitives": "ops.Dropout held by a cell, noise in the network and on gradients",
    "library": "MindSpore's own transformer layer, and a lookup with sparse gradients",
    "padded": "a constant padding, whose gradient MindSpore gets wrong, and other paddings",
    "half": "parameters in float16",
    "two optimizers": "each with a loss_scale and a global_step of its own",
    "full": "a network that takes no smaller batch",
    "always": "a dropout that draws in evaluations too",
}
REFUSED = {
    "hidden": pattern("refused_hidden", names="moving_norm"),
    "laplace": pattern("refused_random_in", found="StandardLaplace", cells=r".*1 \(a Laplace\).*"),
    "named": pattern("refused_loss_key", who=pattern("who_loss", name="named"), keys=".*total.*"),
    "each": pattern("refused_loss_shape", who=".*SoftmaxCrossEntropyWithLogits", shape=r"\(8\)"),
    "two scales": pattern("refused_scales", type="Two", found="1.0 and 8.0"),
    "short": pattern("refused_rates", rates=3, steps=4),
    "wide": pattern("advice_wide", names=0),
    "communicating": pattern("advice_init"),
    "lost file": pattern("advice_asset", call=r"ctx.asset\('job.yaml'\)"),
    "file": pattern("refused_returned", type="TextFileDataset"),
    "measuring": pattern("advice_metric"),
    "fixed": pattern("advice_tail", found=2, wanted=8),
    "judged": pattern("refused_sums", count=1),
    "stepping": pattern("refused_trains_itself"),
}
NOTED = {
    "last": pattern("heard_note_rates", rates=5, steps=4),
    "steep": pattern("heard_note_rate", rate=1.5, batch=32, usual=0.013),
    "centres": pattern("heard_note_loss", names="loss.centres"),
    "watched": pattern("heard_note_kept"),
    "frozen": pattern("heard_note_modes", cells=1),
    "evaluated": pattern("note_training_mode", cells="SequentialCell"),
    "enclosed": pattern("note_training_mode", cells="net"),
    "two losses": pattern("note_loss_terms"),
    "three losses": pattern("note_loss_terms", who=pattern("who_network", name="WithLoss.*")),
    "confident": pattern("note_loss_weight"),
    "eager": pattern("note_pynative"),
    "sum": pattern("heard_note_sum"),
    "sum by name": pattern("heard_note_sum"),
    "lengths": pattern("heard_note_lengths", inputs=re.escape("Tensor(shape=[None, None], dtype=ms.int32)")),
    "scaled": pattern("heard_note_scale", scale=1024),
    "synchronous": pattern("heard_note_norms"),
}
ALIKE = {
    "scaled": "plain",
    "grouped": "plain",
    "weighted": "plain",
    "counted": "plain",
    "two losses": "plain",
    "kept axes": "plain",
    "clipped and scaled": "clipped",
    "eager": "evaluated",
    "open lengths": "lengths",
}
COPIED = {
    "primitives": "draws in the network and on gradients",
    "half": "parameters in float16",
    "synchronous": "buffers that forward passes change",
    "kept": "a state of the program's own",
    "limited in fp16": "gradients that are clipped, of a loss with a scale that follows overflows",
}
"""Cases that also run in the copied transfer mode, as on accelerators."""


QUIET = {*TRAINED, "plain", "clipped", "open lengths"} - {"two optimizers"}
LAYERS = {"0.weight", "0.bias", "1.weight", "1.bias"}
MOVED = {
    "last": {"1.weight", "1.bias"},
    "centres": LAYERS | {"loss.centres"},
    "kept": LAYERS | {"extra/moving_norm"},
    "frozen": {"0.weight", "0.bias", "1.gamma", "1.beta", "3.weight", "3.bias"},
}
"""The parameters that training changes, apart from the optimizer's."""


@pytest.fixture(scope="module")
def found(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return trained(tmp_path_factory.mktemp("programs"), list_selected(request, "found"))


@pytest.fixture(scope="module")
def copied(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return trained(tmp_path_factory.mktemp("copied"), list_selected(request, "copied"), MUSTER_TRANSFER_MODE="copied")


def trained(folder: Path, cases: Iterable[str], **environment: str) -> dict[str, Any]:
    run_module(
        "tests.support.ranks.one_process", CELLS, "found.json", *dict.fromkeys(cases), folder=folder, **environment
    )
    read: dict[str, Any] = json.loads((folder / "found.json").read_text())
    return read


@pytest.mark.sample(1)
@pytest.mark.parametrize("case", COPIED)
def test_copied_transfer_mode_gives_the_same_weights(case: str, found: dict[str, Any], copied: dict[str, Any]) -> None:
    assert copied[case]["digests"] == found[case]["digests"]


@pytest.mark.sample(4)
@pytest.mark.parametrize("case", dict.fromkeys([*TRAINED, *NOTED, *ALIKE, *COPIED, "plain", "clipped", "logits"]))
def test_programs_train_alike_on_any_number_of_ranks_with_their_warnings(case: str, found: dict[str, Any]) -> None:
    result = found[case]
    assert len(set(result["digests"])) == 1, result
    assert result["losses"][0] != result["losses"][2], "the same samples after a step: it learns"
    if case in NOTED:
        assert any(re.search(NOTED[case], note) for note in result["notes"]), result
    if case in QUIET:
        assert result["notes"] == []
    if case in MOVED:
        assert {name for name in result["moved"] if not name.startswith("optimizer/")} == MOVED[case]
    if case == "open lengths":
        assert result["graphs"] == 1, "one graph serves all lengths"


@pytest.mark.sample(4)
@pytest.mark.parametrize("case", REFUSED)
def test_invalid_programs_are_refused_with_a_remedy(case: str, found: dict[str, Any]) -> None:
    assert re.search(REFUSED[case], found[case]["refused"]), found[case]


@pytest.mark.sample(1)
@pytest.mark.parametrize(("case", "other"), ALIKE.items())
def test_equivalent_programs_give_the_same_weights(case: str, other: str, found: dict[str, Any]) -> None:
    assert found[case]["digests"] == found[other]["digests"]
