"""The cells create the matrices that models/shapes.py declares."""

import json
from pathlib import Path

import pytest

from workers.inference.cells import GroupedWeights
from workers.program import Context
from workers.rank_hooks import RankHooks
from workers.recipes.finetune.models import read_config
from workers.recipes.finetune.models.backends.plain import PlainBackend
from workers.recipes.finetune.models.decoder import create_layer, create_tables
from workers.recipes.finetune.models.prediction import PredictionInput
from workers.recipes.finetune.models.scope import Scope
from workers.recipes.finetune.models.shapes import describe_layer, describe_prediction_input
from workers.recipes.finetune.settings import Params

pytestmark = pytest.mark.slow
CONFIGS = sorted((Path(__file__).parents[1] / "finetune").glob("*/config.json"))


def record_matrices(config, create):
    """Return the shapes of the matrices that a function creates: those that get every token, and the first expert's."""
    dense = {}
    expert = {}

    def record(name, parameters, *_, **__):
        if parameters[0].ndim == 2 and (".experts." not in name or ".experts.0." in name):
            shapes = expert if ".experts." in name else dense
            module = name.split(".")[-2]
            # Without tensor parallelism, only projections with joined outputs have several slices.
            shapes[module] = sum(each.shape[0] for each in parameters), parameters[0].shape[1]

    hooks = RankHooks(make_grouped_linear=GroupedWeights, bind_weight=record, request_half_storage=lambda _: None)
    create(Scope(PlainBackend(Context(0, {}, Path(), hooks)), config, Params()))
    return dense, expert


@pytest.mark.parametrize("path", CONFIGS, ids=lambda path: path.parent.name)
def test_the_cells_have_the_declared_shapes(path):
    config = read_config(json.loads(path.read_bytes()), Params())[1]
    for index in range(config.num_hidden_layers):
        found = record_matrices(
            config, lambda root, index=index: create_layer(root, index, None, create_tables(root, config.rope, [2]))
        )
        assert found == describe_layer(config, index)
    assert record_matrices(config, PredictionInput)[0] == describe_prediction_input(config.hidden_size)
