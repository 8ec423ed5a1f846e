"""Greedy generation with a key-value cache, compared with transformers and peft (finetune/generate_greedy.py)."""

import json

import numpy as np
import pytest

from tests.numerics.forked import run_module
from tests.numerics.runs import list_selected
from tests.numerics.test_finetune import FIXTURES

EXPECTED = json.loads((FIXTURES / "greedy.json").read_text())


def test_every_model_has_a_reference():
    models = {path.parent.name for path in FIXTURES.glob("*/config.json")}
    assert models <= EXPECTED.keys(), "run finetune/generate_greedy.py"


@pytest.fixture(scope="module")
def generated(request, tmp_path_factory):
    """The results of the selected models, from one process."""
    names = list_selected(request, "generated")
    return json.loads(run_module("tests.numerics.finetune.greedy", *names, folder=tmp_path_factory.mktemp("greedy")))


def mark_model(name):
    """CI samples each way to generate: with an adapter, with a recurrent state, and with a key-value cache alone."""
    if "+" in name:
        return pytest.mark.sample(1, group="generation with an adapter")
    if name.startswith("qwen3_5"):
        return pytest.mark.sample(1, group="generation with linear attention")
    return pytest.mark.sample(1, group="generation with attention")


@pytest.mark.mindspore
@pytest.mark.parametrize("name", [pytest.param(name, marks=mark_model(name)) for name in EXPECTED])
def test_greedy_tokens_match_transformers(generated, name):
    np.testing.assert_allclose(generated[name]["logits"], EXPECTED[name]["logits"], rtol=0, atol=1e-4)
    assert generated[name]["tokens"] == EXPECTED[name]["tokens"]
