"""Options of the fine-tuning recipe. test_families.py compares its training with transformers."""

import json
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from service.settings import ROOT
from tests.numerics.training.test_export import export
from tests.support.messages import has_code, pattern
from tests.support.ranks.runs import train
from workers.common.local_spec import LocalFailed
from workers.recipes.finetune.objectives.sft import list_padded_lengths, trim_padding
from workers.recipes.finetune.settings import Params
from workers.text.dataset import TextOptions, load_dataset

pytestmark = pytest.mark.mindspore
PROGRAM = ROOT / "workers" / "recipes" / "finetune"
FIXTURES = Path(__file__).parents[1] / "finetune"
LORA = {"lora": 3, "lora_targets": "all-linear"}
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


def describe_job(model, params, **spec):
    """Train for four steps. The documents fit one batch, in micro-batches with different label counts."""
    common = {"model": model and str(FIXTURES / model), "data": str(FIXTURES / "tokens.jsonl"), "validation": 0}
    common |= {"learning_rate": 0.01, "warmup": 1, "weight_decay": 0.1, "length": 141, "pack": True}
    common["blockwise_above"] = 256
    return {"params": common | params, "epochs": 4, "shards": 4, "shard_batch": 2} | spec


def fine_tune(scratch, model, params, ranks=1, **spec):
    return train(PROGRAM, ranks, scratch, **describe_job(model, params, **spec))


def test_lora_dropout_changes_the_training_but_not_the_evaluation(tmp_path):
    params = LORA | {"lora_dropout": 0.5, "validation_data": str(FIXTURES / "tokens.jsonl"), "learning_rate": 0.03}
    run = fine_tune(tmp_path, "qwen3", params, evaluate_every=3, execution="eager")
    loss, evaluation = ({x.step: x.value for x in run.records if x.name == name} for name in ("loss", "eval_loss"))
    assert loss[1] == pytest.approx(evaluation[0], abs=1e-5), "B is zero"
    assert loss[4] > evaluation[3] + 0.01


def test_trimmed_padding_does_not_change_the_losses(tmp_path):
    rng = np.random.default_rng(0)
    data = tmp_path / "tokens.jsonl"
    documents = [{"input_ids": rng.integers(1, 37, size).tolist()} for size in (9, 72, 73, 141, 30, 2)]
    data.write_text("".join(f"{json.dumps(document)}\n" for document in documents))
    spec = {"shards": 3, "shard_batch": 1}
    params = {"data": str(data), "config": {"num_hidden_layers": 1}}
    trimmed = fine_tune(tmp_path / "trimmed", "llama", params | {"pack": None}, **spec)
    padded = fine_tune(tmp_path / "padded", "llama", params | {"pack": False}, execution="eager", **spec)
    losses = [[record.value for record in run.records if record.name == "loss"] for run in (trimmed, padded)]
    assert len(losses[0]) == 8
    np.testing.assert_allclose(*losses, rtol=1e-4)
    samples = load_dataset([data], None, TextOptions(141, False, shrink=True))
    lengths = list_padded_lengths(Params(), samples.counts)
    assert [trim_padding(lengths, [each])[0].shape[1] for each in samples.train] == [72, 72, 141, 141, 72, 72]


@pytest.mark.endurance
@pytest.mark.parametrize("method", [{}, LORA | {"lora_dropout": 0.1, "lora_head": True}], ids=["full", "lora"])
def test_shared_weights_are_bitwise_identical_across_layouts(tmp_path, method):
    params = method | {"parts": 3, "validation": 0.25}
    layout = {"tensor": 2, "stages": 2}
    single = fine_tune(tmp_path / "single", "qwen3", params, shard_batch=1).result
    parallel = fine_tune(
        tmp_path / "parallel", "qwen3", params, 4, shard_batch=1, layout=layout, recompute="all"
    ).result
    assert parallel.weights_sha256 == single.weights_sha256
    assert parallel.evaluation["eval_loss"] == single.evaluation["eval_loss"] > 0


@pytest.mark.endurance
def test_a_long_warmup_is_noted_but_an_untied_head_is_not(tmp_path):
    assert not json.loads((FIXTURES / "qwen2" / "config.json").read_bytes())["tie_word_embeddings"]
    notes = "\n".join(fine_tune(tmp_path, "qwen2", {"warmup": 9}, execution="eager").reports[0].notes)
    assert has_code(notes, "schedule_long_warmup", warmup=9, steps=4)
    assert not has_code(notes, "heard_note_loss")
    assert not has_code(notes, "weights_unused")


def test_graph_mode_refuses_the_parallel_loss(tmp_path):
    config = json.loads((FIXTURES / "llama" / "config.json").read_bytes())
    with pytest.raises(LocalFailed, match=pattern("vocabulary_graph")):
        fine_tune(tmp_path, None, {"config": config}, execution="graph")


def test_graph_mode_loads_and_exports_bound_weights(tmp_path):
    code = tmp_path / "code"
    rng = np.random.default_rng(0)
    code.mkdir()
    shapes = {"summed": (4, 8), "sliced": (6, 4), "0.2.weight": (4, 6)}
    initial = {name: rng.random(shape, np.float32) for name, shape in shapes.items()}
    save_file(initial, code / "initial.safetensors")
    (code / "program.py").write_text(BOUND)
    (code / "job.yaml").write_text("{name: bound, program: 'program:build', shards: 1, shard_batch: 2, steps: 1}")
    train(code, 2, tmp_path / "run", layout={"tensor": 2})
    np.testing.assert_equal(export(tmp_path / "run"), initial)
    assert len(export(tmp_path / "run", raw=True)) == 6


def test_large_packs_double_only_a_default_learning_rate(tmp_path):
    data = tmp_path / "tokens.jsonl"
    data.write_text(f"{json.dumps({'input_ids': [1, 2, 3, 4]})}\n" * 900)
    params = {"data": str(data), "config": {"num_hidden_layers": 1}, "pack": None, "pack_length": 4096, "warmup": 0}
    spec = {"shards": 1, "shard_batch": 1, "epochs": None, "steps": 1, "execution": "eager", "eval_on_start": False}
    default, doubled = (
        fine_tune(tmp_path / str(rate), "llama", params | {"learning_rate": rate}, **spec) for rate in (None, 4e-5)
    )
    assert default.result.weights_sha256 == doubled.result.weights_sha256
