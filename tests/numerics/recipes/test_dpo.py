"""Direct preference optimization, compared with TRL (finetune/generate_dpo.py) and across layouts."""

import json
import math

import numpy as np
import pytest
from safetensors import safe_open
from safetensors.numpy import load_file

from tests.numerics.finetune.preferences import CASES, FOLDER, PARAMS, STEPS, list_pairs, write_model
from tests.numerics.training.test_export import export, open_checkpoint
from tests.support.ranks.runs import train
from workers.recipes.finetune import FOLDER as PROGRAM
from workers.weights.huggingface.folder import encode_folder
from workers.weights.reading import write_files

pytestmark = pytest.mark.mindspore
EXPECTED = json.loads((FOLDER / "dpo.json").read_bytes())


def train_pairs(scratch, model, ranks=1, params=None, **spec):
    """Train on one batch of pairs, and evaluate on the same pairs."""
    folder = write_model(model, scratch)
    data = scratch / "pairs.jsonl"
    rank = dict(CASES)[model]
    data.write_text("".join(f"{json.dumps(pair)}\n" for pair in list_pairs()))
    common = PARAMS | {"model": str(folder), "data": str(data), "validation_data": str(data), "parts": 2}
    common |= {"lora": rank, "lora_targets": "all-linear"} if rank else {}
    return train(PROGRAM, ranks, scratch, params=common | (params or {}), epochs=STEPS, shards=2, shard_batch=4, **spec)


def list_values(run, name):
    return list({record.step: record.value for record in run.records if record.name == name}.values())


def assert_matches_trl(run, model):
    losses = list_values(run, "loss")
    assert losses[0] == pytest.approx(math.log(2), abs=1e-6)
    np.testing.assert_allclose(losses, EXPECTED[model]["losses"], rtol=0, atol=1e-3)
    assert list_values(run, "eval_loss")[0] == pytest.approx(math.log(2), abs=1e-6), "before training"
    assert run.result.evaluation == pytest.approx(EXPECTED[model]["evaluation"], abs=1e-3)


@pytest.mark.parametrize("layout", [{"tensor": 2}, {"stages": 2}], ids=str)
def test_lora_matches_trl_without_a_second_copy_in_any_layout(tmp_path, layout):
    single = train_pairs(tmp_path / "single", "qwen3", execution="eager")
    assert_matches_trl(single, "qwen3")
    stored = sum(values.size for values in export(tmp_path / "single", raw=True).values())
    assert stored == sum(values.size for values in export(tmp_path / "single").values())
    parallel = train_pairs(tmp_path / "parallel", "qwen3", 2, layout=layout, execution="eager")
    assert parallel.result.weights_sha256 == single.result.weights_sha256


def test_the_cpu_kernels_match_trl(tmp_path):
    assert_matches_trl(train_pairs(tmp_path, "qwen3", params={"kernels": 1}), "qwen3")


def test_full_training_matches_trl_and_exports_only_the_policy(tmp_path):
    assert_matches_trl(train_pairs(tmp_path, "llama", params={"parts": 1}), "llama")
    write_files(tmp_path / "hf", encode_folder(*open_checkpoint(tmp_path), {}, "hf"))
    with safe_open(FOLDER / "llama" / "model.safetensors", "numpy") as base:
        assert sorted(load_file(tmp_path / "hf" / "model.safetensors")) == sorted(base.keys())


@pytest.mark.endurance
def test_full_training_is_bitwise_identical_across_layouts(tmp_path):
    single = train_pairs(tmp_path / "single", "llama")
    parallel = train_pairs(tmp_path / "parallel", "llama", 4, layout={"tensor": 2, "stages": 2}, recompute="all")
    assert parallel.result.weights_sha256 == single.result.weights_sha256


@pytest.mark.endurance
def test_a_mixture_of_experts_starts_at_ln_2_plus_its_load_balancing_loss(tmp_path):
    (data := tmp_path / "pairs.jsonl").write_text("".join(f"{json.dumps(pair)}\n" for pair in list_pairs()))
    params = PARAMS | {"model": str(write_model("qwen3_5_moe", tmp_path)), "lora": 2, "lora_targets": "all-linear"}
    params |= {"data": str(data), "validation_data": str(data), "blockwise_above": 8}
    run = train(PROGRAM, 1, tmp_path, params=params, epochs=3, shards=1, shard_batch=8, execution="eager")
    assert list_values(run, "loss")[0] == pytest.approx(math.log(2) + 0.3 * list_values(run, "aux_loss")[0])
    assert run.result.evaluation["eval_loss"] < math.log(2)
