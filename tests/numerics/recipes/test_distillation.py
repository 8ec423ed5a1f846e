"""On-policy distillation, compared with PyTorch (finetune/distillation.py) and across layouts."""

import json
import shutil

import numpy as np
import pytest
from safetensors.numpy import load_file

from service.settings import ROOT
from tests.numerics.finetune.distillation import (
    FIXTURE,
    STOP_TOKENS,
    describe_distillation,
    describe_fixed_step,
    write_teacher,
)
from tests.numerics.finetune.grpo_gradients import RATES, TENSOR_TOLERANCE, TOLERANCE, measure_errors
from tests.numerics.finetune.preferences import FOLDER, write_model
from tests.numerics.recipes.test_dpo import list_values
from tests.numerics.training.test_export import export, open_checkpoint
from tests.support.ranks.runs import train
from workers.inference.chat_tokenizer import ChatTokenizer
from workers.recipes.finetune import FOLDER as PROGRAM
from workers.weights.huggingface.folder import encode_folder
from workers.weights.pretrained.files import index_weights
from workers.weights.reading import write_files

pytestmark = pytest.mark.mindspore


def read_float32(folder):
    arrays = {}
    for name, tensor in index_weights([folder]).items():
        tensor.read_into(arrays.setdefault(name, np.empty(tensor.shape, np.float32)))
    return arrays


@pytest.mark.parametrize("params", [{}, {"kernels": 1}], ids=["plain", "kernels"])
def test_gradients_match_pytorch_and_exports_have_only_the_student(tmp_path, params):
    spec, completions = describe_fixed_step(tmp_path)
    (tmp_path / "completions.json").write_text(json.dumps(completions))
    spec["params"] |= params | {"completions": str(tmp_path / "completions.json"), "rates": RATES[1:]}
    run = train(ROOT / "tests/programs/fixed_completions", 1, tmp_path, **spec)
    expected = load_file(FIXTURE)
    assert list_values(run, "loss") == pytest.approx(expected["kl"], rel=TOLERANCE)
    assert list_values(run, "kl") == pytest.approx(expected.pop("kl"), rel=TOLERANCE)
    before = read_float32(FOLDER / "llama")
    gradients = {name: (before[name] - after) / RATES[1] for name, after in export(tmp_path).items()}
    whole, worst = measure_errors(gradients, expected)
    assert whole < TOLERANCE
    assert worst < TENSOR_TOLERANCE
    assert [path.name for path in (tmp_path / "export").iterdir()] == ["weights.safetensors"]
    write_files(tmp_path / "hf", encode_folder(*open_checkpoint(tmp_path), {}, "hf"))
    assert read_float32(tmp_path / "hf").keys() == before.keys()
    assert set(json.loads((tmp_path / "hf/generation_config.json").read_bytes())["eos_token_id"]) >= set(STOP_TOKENS)


def train_student(folder, ranks, teacher, rows, **spec):
    params = {"lora": 3, "parts": 2, "validation": 0.2, "learning_rate": 0.01, "max_completion_length": 4}
    job = describe_distillation(folder, "qwen3", write_teacher(teacher, folder, rows), params, steps=1, **spec)
    return train(PROGRAM, ranks, folder, **job | {"keep_best": {"metric": "eval_loss"}, "eval_on_start": True})


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("teacher", "rows", "layout"),
    [
        ("qwen3_moe", 33, {"stages": 2}),
        ("qwen3_5_moe", 40, {"tensor": 2}),
        ("llama", 33, {"weights": 2}),
    ],
    ids=["stages", "tensor", "weights"],
)
def test_weights_and_the_held_out_divergence_are_equal_in_any_layout(tmp_path, teacher, rows, layout):
    single = train_student(tmp_path / "single", 1, teacher, rows)
    divergences = list_values(single, "eval_kl")
    assert divergences[0] != divergences[-1]
    parallel = train_student(tmp_path / "parallel", 2, teacher, rows, layout=layout)
    assert parallel.result.weights_sha256 == single.result.weights_sha256
    assert list_values(parallel, "eval_kl") == list_values(parallel, "eval_loss") == divergences
    pieces = open_checkpoint(tmp_path / "single")[1].manifest["pieces"]
    origins = [each for piece in pieces for each in piece["origins"].values() if each["cell"] == "other"]
    assert {each["is_compact"] for each in origins if each["name"].endswith("proj.weight")} == {True}


def test_an_adapter_teaches_its_base_which_also_stops_at_its_tokens(tmp_path):
    """The teacher's factors have the names of the student's new ones, and must be read nevertheless."""
    adapter = shutil.copytree(FOLDER / "adapters" / "all-linear", tmp_path / "adapter")
    config = json.loads((adapter / "adapter_config.json").read_bytes())
    base = write_model("llama", tmp_path / "teacher")
    (adapter / "adapter_config.json").write_text(json.dumps(config | {"base_model_name_or_path": str(base)}))
    (base / "generation_config.json").write_text(json.dumps({"eos_token_id": list(range(20))}))
    run = train(PROGRAM, 1, tmp_path, **describe_distillation(tmp_path, "llama", adapter, {"lora": 2}, steps=1))
    assert list_values(run, "kl")[0] > 0.01
    assert list_values(run, "completion_length")[0] < 5, "most tokens stop, so half the limit is rarely reached"
    write_files(tmp_path / "peft", encode_folder(*open_checkpoint(tmp_path), {}, "peft"))
    assert {min(each.shape) for each in read_float32(tmp_path / "peft").values()} == {2}
    assert ChatTokenizer(tmp_path / "peft").stop_tokens == {*range(20), STOP_TOKENS[-1]}
