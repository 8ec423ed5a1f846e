"""Mistral, Gemma 3, sliding windows and YaRN, compared with transformers and peft (finetune/generate.py)."""

import subprocess
import sys

import numpy as np
import pytest
from safetensors.numpy import load_file

from service.settings import ROOT
from tests.numerics.test_export import open_checkpoint, slow
from tests.numerics.test_finetune import FIXTURES, LORA, fine_tune
from workers.weights.huggingface.folder import encode_folder
from workers.weights.reading import write_files

pytestmark = pytest.mark.mindspore
REFERENCES = {"mistral": 0, "gemma3_text": 0, "qwen2-sliding": 3, "qwen3-sliding": 0}
REFERENCES |= {"qwen3_moe": 0, "qwen3_5_text": 0, "qwen3_5_moe": 0}
"""For each model, a LoRA rank that has a reference."""
TOLERANCE = 1e-4


def test_logits_match_transformers(tmp_path):
    command = [sys.executable, "-m", "tests.numerics.finetune.logits", tmp_path, *REFERENCES]
    subprocess.run(command, cwd=ROOT, check=True)
    for model, rank in REFERENCES.items():
        with np.load(FIXTURES / f"{model}-{rank}.npz") as expected:
            logits = np.load(tmp_path / f"{model}.npy")
            np.testing.assert_allclose(logits, expected["logits"], rtol=0, atol=TOLERANCE, err_msg=model)


def train_and_compare(scratch, model, params, ranks=1, **spec):
    """Compare 20 losses and the exported weights with the reference, and return the hash."""
    run = fine_tune(scratch, model, params, ranks, epochs=20, **spec)
    write_files(scratch / "hf", encode_folder(*open_checkpoint(scratch), {}, "hf"))
    found = load_file(scratch / "hf" / "model.safetensors")
    found["losses"] = [record.value for record in run.records if record.name == "loss"][:20]  # the first rank's
    with np.load(FIXTURES / f"{model}-{params.get('lora', 0)}.npz") as expected:
        assert found.keys() == expected.keys() - {"logits"}
        for name, values in found.items():
            np.testing.assert_allclose(values, expected[name], rtol=0, atol=TOLERANCE, err_msg=name)
    return run.result.weights_sha256


@pytest.mark.parametrize(
    ("model", "params", "spec"),
    [
        ("mistral", LORA, {}),
        slow("qwen3-sliding", {"length": 1024}, {"execution": "eager"}),
        slow("gemma3_text", {"pack": False}, {"execution": "eager"}),
    ],
)
def test_training_matches_transformers(tmp_path, model, params, spec):
    train_and_compare(tmp_path, model, params, **spec)


@pytest.mark.parametrize(
    ("model", "params"),
    [
        ("gemma3_text", {}),
        slow("gemma3_text", LORA),
        slow("mistral", {}),
        slow("mistral", LORA),
        slow("qwen2-sliding", LORA),
        slow("qwen3-sliding", {}),
    ],
)
def test_model_parallelism_keeps_the_hash(tmp_path, model, params):
    params, layout = params | {"parts": 2}, {"tensor": 2, "stages": 2}
    single = train_and_compare(tmp_path / "single", model, params)
    assert train_and_compare(tmp_path / "parallel", model, params, 4, layout=layout) == single


@pytest.mark.endurance
@pytest.mark.parametrize("model", ["mistral", "gemma3_text"])
def test_optimizer_sharding_and_recomputation_keep_the_hash(tmp_path, model):
    single = train_and_compare(tmp_path / "single", model, {})
    assert train_and_compare(tmp_path / "sharded", model, {}, 2, layout={"optimizer": 2}, recompute="all") == single
