"""Fine-tuning from weight files to exports. The Llama example is compared with transformers (llama/generate.py)."""

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from service.settings import ROOT
from tests.messages import pattern
from tests.numerics.runs import train
from tests.numerics.test_export import export, slow
from workers.local_spec import LocalFailed

pytestmark = pytest.mark.mindspore
LLAMA, FIXTURES = ROOT / "examples" / "llama", Path(__file__).with_name("llama")
BOUND = """
import numpy as np
from mindspore import nn

def build(ctx):
    parts = [nn.Dense(4, 4, has_bias=False) for _ in range(2)]
    mlp = nn.SequentialCell(nn.Dense(4, 6, has_bias=False), nn.ReLU(), nn.Dense(6, 4, has_bias=False))
    ctx.bind_weight("summed", [part.weight for part in parts], axis=1)
    ctx.bind_weight("sliced", mlp[0].weight)
    samples = np.random.default_rng(0).random((2, 4), np.float32)
    return ctx.Program(
        network=nn.SequentialCell(ctx.slice(mlp, 2), ctx.Sum(parts)),
        loss=nn.MSELoss(),
        optimizer=lambda parameters: nn.SGD(parameters, 1e-30),
        dataset=(samples, samples),
        weights=ctx.asset("initial.safetensors"),
    )
"""


def fine_tune(scratch, model, parts, ranks=1, **spec):
    params = {"model": str(FIXTURES / model), "tokens": str(FIXTURES / "tokens.npy")}
    params |= {"learning_rate": 0.01, "length": 7, "parts": parts} | spec.pop("params", {})
    return train(LLAMA, ranks, scratch, params=params, steps=3, shards=2, shard_batch=3, **spec).result.weights_sha256


@pytest.mark.parametrize(
    ("model", "parts", "ranks", "spec"),
    [
        ("tied", 2, 2, {"layout": {"tensor": 2}}),
        ("untied", 1, 1, {"execution": "eager"}),
        slow("tied", 1, 2, {"layout": {"stages": 2}}),
        slow("untied", 3, 3, {"layout": {"tensor": 3}}),
    ],
)
def test_export_matches_transformers(tmp_path, model, parts, ranks, spec):
    fine_tune(tmp_path, model, parts, ranks, **spec)
    exported = export(tmp_path)
    with np.load(FIXTURES / f"{model}.npz") as expected:
        assert sorted(exported) == sorted(expected)
        for name, values in exported.items():
            np.testing.assert_allclose(values, expected[name], atol=1e-4, err_msg=name)


@pytest.mark.endurance
def test_frozen_layers_keep_their_weights(tmp_path):
    fine_tune(tmp_path, "tied", 1, params={"frozen_layers": 1})
    for name, values in export(tmp_path).items():
        is_still_bfloat16 = not (values.view(np.uint32) & 0xFFFF).any()
        assert is_still_bfloat16 == name.startswith(("model.embed_tokens.", "model.layers.0.")), name


def test_graph_mode_refuses_the_parallel_loss(tmp_path):
    with pytest.raises(LocalFailed, match=pattern("vocabulary_graph")):
        train(LLAMA, 1, tmp_path, execution="graph")


def test_graph_mode_loads_and_exports_bound_weights(tmp_path):
    code, rng = tmp_path / "code", np.random.default_rng(0)
    code.mkdir()
    shapes = {"summed": (4, 8), "sliced": (6, 4), "0.2.weight": (4, 6)}
    initial = {name: rng.random(shape, np.float32) for name, shape in shapes.items()}
    save_file(initial, code / "initial.safetensors")
    (code / "program.py").write_text(BOUND)
    (code / "job.yaml").write_text("{name: bound, program: 'program:build', shards: 1, shard_batch: 2, steps: 1}")
    train(code, 2, tmp_path / "run", layout={"tensor": 2})
    np.testing.assert_equal(export(tmp_path / "run"), initial)
    assert len(export(tmp_path / "run", raw=True)) == 6
