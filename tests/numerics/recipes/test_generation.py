"""Greedy generation with a key-value cache, compared with transformers and peft (finetune/generate_greedy.py)."""

import json
import os

import numpy as np
import pytest

from tests.numerics.recipes.test_finetune import FIXTURES
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import list_selected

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
    in_mindspore = {kind for kind, runs_in_numpy in generated[name]["runs_in_numpy"].items() if not runs_in_numpy}
    assert in_mindspore <= {"SparseLayer"}, "add the layer's cells to workers/recipes/finetune/models/decoding/host.py"


@pytest.mark.mindspore
def test_two_threads_compute_the_products_and_no_other_thread_spins(generated):
    assert generated["threads"]["blas"] == min(2, len(os.sched_getaffinity(0)))
    assert generated["threads"]["pool_seconds"] < 0.02
