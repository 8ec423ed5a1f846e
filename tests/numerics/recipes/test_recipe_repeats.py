"""The recipe has a cell with `bprop` for each call, so that its blocks compile once and without further kernels."""

import json
from pathlib import Path

import pytest

from tests.support.ranks.forked import run_module
from workers.recipes.finetune.models import FAMILIES

pytestmark = pytest.mark.mindspore
FIXTURES = Path(__file__).parents[1] / "finetune"


def test_no_compiled_block_of_any_family_calls_a_cell_with_bprop_twice(tmp_path):
    distinct = (name for name in FAMILIES if name not in ("kimi_k2", "telechat3"))  # the cells of DeepSeek and Llama
    models = [name if (FIXTURES / name).is_dir() else name.removesuffix("_text") for name in distinct]
    run_module("tests.numerics.recipes.recipe_repeats", *models, folder=tmp_path)
    found = json.loads((tmp_path / "found.json").read_text())
    assert {model: calls["repeated"] for model, calls in found.items()} == {model: [] for model in models}
    assert all({"SwapAxes", "Rotary"} <= {*calls["called"]} for calls in found.values())
