"""Gradients on fixed completions, compared with TRL's trainer. Run this module to regenerate the tests' fixtures.

Muster takes one SGD step, so that the policy differs from the reference, and both compute the gradient at the
resulting weights. A step of TRL's own would not do, because the model amplifies that step's rounding: with Gated
DeltaNet, TRL's gradient is then 8e-5 from its own result in float64. With full attention, most of Muster's error comes
from MindSpore's CPU softmax, whose relative error is up to 6e-6.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from safetensors.numpy import load_file, save_file

from benchmarks.peers.torch_run import call_torch
from service.settings import ROOT
from tests.numerics.finetune.preferences import ALPHABET, FOLDER
from tests.numerics.finetune.rollouts import PROMPTS, describe_job
from tests.support.ranks.runs import train
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.numerics.state import Array
from workers.weights.reading import read_weights

Json = dict[str, Any]
TOLERANCE = 1e-5
TENSOR_TOLERANCE = 1e-4
"""A tensor with a tiny gradient, such as a gate of Gated DeltaNet, has the rounding errors of larger terms."""
RATES = [0.5, 1024.0]
"""The second is so large that the weights' own rounding does not hide the gradient."""
FIRST = 3
"""The models' configurations name lower ids as further stop tokens."""
STOP = len(ALPHABET)
LENGTHS = (4, 10, 7, 3, 1, 6, 10, 10, 2, 5, 5, 9)
"""The longest are truncated, and one of the rewards is None for the length 3."""
LORA = {"lora": 3, "lora_targets": "all-linear"}
CASES: Mapping[str, tuple[str, Json]] = {
    "defaults": ("llama", {}),
    "kl": ("qwen3", LORA | {"kl_beta": 0.5, "temperature": 0.7, "reward_weights": ["2", "0.5"], "parts": 2}),
    "full-kl": ("gemma3_text", {"kl_beta": 0.5, "scale_rewards": "batch", "mask_truncated_completions": True}),
    "unscaled": ("qwen3_5_text", LORA | {"scale_rewards": "none"}),
}
"""Each case's model and options."""
FIXTURE_CASES = ("defaults", "kl", "full-kl")
"""A fixture holds for the weights after the first step, which another CPU rounds differently. Gated DeltaNet
amplifies that difference twentyfold, so its case needs a run of TRL."""


def list_completions() -> list[list[int]]:
    """Return the token ids of a step's completions."""
    rng = np.random.default_rng(0)
    return [[*rng.integers(FIRST, STOP, n - 1).tolist(), FIRST if n == max(LENGTHS) else STOP] for n in LENGTHS]


def describe_case(folder: Path, case: str) -> Json:
    """Return the spec of two steps, each of which has all prompts in their order."""
    return describe_job(folder, *CASES[case], PROMPTS[:4], steps=len(RATES), shuffle=False)


def compute_gradients(folder: Path, case: str) -> dict[str, Array]:
    """Return Muster's gradients."""
    spec = describe_case(folder, case)
    (folder / "completions.json").write_text(json.dumps(list_completions()))
    spec["params"] |= {"completions": str(folder / "completions.json"), "rates": RATES}
    train(ROOT / "tests/programs/fixed_completions", 1, folder, **spec, checkpoint={"every_steps": 1})
    before, after = (read_step(folder, step) for step in (1, 2))
    return {name: (before[name] - after[name]) / RATES[1] for name in before if (before[name] != after[name]).any()}


def read_step(folder: Path, step: int) -> dict[str, Array]:
    """Return the weights of a local run's checkpoint."""
    storage = FolderStorage(folder / "storage")
    read_weights(storage, find(storage, "local", step)).save(folder / f"step-{step}")
    return load_file(folder / f"step-{step}" / "weights.safetensors")


def run_case(case: str) -> tuple[dict[str, Array], dict[str, Array]]:
    """Return Muster's gradients, and TRL's at the same weights."""
    settings = {"optim": "sgd", "max_grad_norm": 0, "max_steps": 1, "shuffle_dataset": False}
    settings |= {"per_device_train_batch_size": 6, "gradient_accumulation_steps": 2}
    with TemporaryDirectory() as ours, TemporaryDirectory() as theirs:
        found = compute_gradients(Path(ours), case)
        params = describe_case(Path(theirs), case)["params"]
        files = Path(ours, "step-1", "weights.safetensors"), Path(theirs, "gradients")
        call_torch(FOLDER / "reference_grpo.py", ("save_gradients", params, settings, list_completions(), *files))
        return found, load_file(files[1])


def measure_errors(found: Mapping[str, Array], expected: Mapping[str, Array]) -> tuple[float, float]:
    """Return the relative errors of the whole gradient and of its worst tensor. Raises ValueError for other names."""
    if found.keys() != expected.keys():
        raise ValueError(f"only one side has gradients of {sorted(found.keys() ^ expected.keys())}")
    errors, norms = np.array([[np.linalg.norm(found[name] - x), np.linalg.norm(x)] for name, x in expected.items()]).T
    return float(np.linalg.norm(errors) / np.linalg.norm(norms)), float((errors / norms).max())


def locate_fixture(case: str) -> Path:
    """Return the file with TRL's gradients."""
    return FOLDER / "grpo" / f"{case}.safetensors"


if __name__ == "__main__":
    for name in FIXTURE_CASES:
        save_file(run_case(name)[1], locate_fixture(name))
