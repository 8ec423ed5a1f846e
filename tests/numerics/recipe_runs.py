"""Trains a draw of finetune/draws.py with real ranks, and has a PyTorch process compare it with transformers."""

import json
import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np

from benchmarks.peers.torch_run import FOR_EXPORTS, install_packages
from service.settings import ROOT
from tests.numerics.finetune.draws import STEPS, Draw
from tests.numerics.runs import train
from workers.common.storage.folder import FolderStorage
from workers.common.storage.index import locate_tensors
from workers.common.storage.lineage import Checkpoint
from workers.common.storage.verifying import find
from workers.recipes.finetune import FOLDER as PROGRAM
from workers.weights.dtypes import read_array
from workers.weights.huggingface.folder import encode_folder
from workers.weights.reading import read_weights, write_files


@contextmanager
def start_reference() -> Iterator[Callable]:
    """Start finetune/reference.py, and yield a function that calls one of its functions by name."""
    command = [install_packages(FOR_EXPORTS), "-m", "tests.numerics.finetune.reference"]
    env = os.environ | {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
    with subprocess.Popen(
        command, cwd=ROOT, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as child:

        def call(name, *arguments):
            child.stdin.write(f"{json.dumps([name, *arguments], default=str)}\n")
            child.stdin.flush()
            reply = json.loads(child.stdout.readline())
            assert "error" not in reply, reply["error"]
            return reply["result"]

        yield call


def measure_errors(reference: Callable, draw: Draw, folder: Path, tolerance: float, **spec) -> dict[str, float]:
    """Train a draw, and return the relative errors of its losses, gradients, updates and exports by name."""
    reference("write_draw", folder, draw.seed)
    (folder / "data.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in draw.records))
    params = draw.params | {"model": str(folder / "model"), "data": str(folder / "data.jsonl")}
    spec |= draw.spec | {"params": params, "epochs": STEPS, "checkpoint": {"keep_every": 1}}
    run = train(PROGRAM, draw.ranks, folder, **spec)
    assert run.result.steps == STEPS, "each step has all records"
    storage = FolderStorage(folder / "storage")
    steps = range(1, STEPS + 1)
    for step in steps:
        save_state(storage, find(storage, "local", step), folder)
    for format in ("hf", "peft") if "lora" in params else ("hf",):
        write_files(folder / format, encode_folder(storage, find(storage, "local", STEPS), spec, format))
    values = {(record.name, record.step): record.value for record in run.records if record.kind == "metric"}
    metrics = {name: [values[name, step] for step in steps] for name in ("loss", "gradient_norm")}
    return reference("compare_draw", folder, draw.seed, metrics, tolerance)


def save_state(storage: FolderStorage, checkpoint: Checkpoint, folder: Path) -> None:
    """Save the weights and Adam's moments as KIND-STEP.npz, with the names and whole shapes of the weight files."""
    weights = read_weights(storage, checkpoint)
    origins = weights.index.networks[weights.index.main]
    pieces = checkpoint.manifest["pieces"]
    stored = {name: tensor for piece in pieces for name, tensor in locate_tensors(storage, piece).items()}
    kinds = {"weight": weights.open_cell(origins)}
    for moment in ("exp_avg", "exp_avg_sq"):
        tensors = {name: stored[key] for name in origins if (key := f"optimizer/{moment}.{name}") in stored}
        kinds[moment] = replace(weights, tensors=tensors).open_cell({name: origins[name] for name in tensors})
    for kind, tensors in kinds.items():
        arrays = {name: read_array(tensor, "float32") for name, tensor in tensors.items()}
        np.savez(folder / f"{kind}-{checkpoint.step}.npz", **arrays)
