"""Trains a draw of finetune/draws.py with real ranks, and has a PyTorch process compare it with transformers."""

import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np

from benchmarks.peers.torch_run import FOR_EXPORTS, install_packages
from service.settings import ROOT
from tests.numerics.finetune.draws import STEPS, Draw
from tests.numerics.layouts.test_resharding import REPLICATED, STAGES, change_layout, wait_steps
from tests.support.fork_servers import SERVERS
from tests.support.ranks.runs import train
from workers.common.local_spec import read_spec
from workers.common.storage.checkpoints.index import locate_tensors
from workers.common.storage.checkpoints.lineage import Checkpoint
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.local import LocalRun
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
    params = draw.params | {"model": str(folder / "model")} | write_data(draw, folder)
    duration = {"steps": STEPS, "epochs": None} if "sources" in params else {"epochs": STEPS}
    spec |= draw.spec | duration | {"params": params, "checkpoint": {"keep_every": 1}}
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


def write_data(draw: Draw, folder: Path) -> dict:
    """Write a draw's records, and return the params that name them."""
    if draw.params.get("objective") == "pretrain":
        np.save(folder / "tokens.npy", np.array(draw.records, np.uint16))
        return {"sources": {"drawn": str(folder / "tokens.npy")}}
    (folder / "data.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in draw.records))
    return {"data": str(folder / "data.jsonl")}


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


def train_with_disruptions(scratch: Path, spec: dict) -> str:
    """Change from tensor to pipeline to data parallelism, lose one of the two ranks, and return the hash."""
    spec = spec | {"layout": {"tensor": 2}, "pace_ms": 60}
    run = LocalRun(read_spec(PROGRAM) | spec, PROGRAM, 2, scratch, SERVERS)
    try:
        run.wait_all(("ready",))
        run.send_plan(1)
        wait_steps(run, 1)
        change_layout(run, STAGES)
        change_layout(run, REPLICATED)
        os.kill(run.ranks[0].report.pid, signal.SIGKILL)
        assert run.wait_all(("parked", "finished"), 3, [1]) == "parked"
        run.send_plan(4, [1])
        run.wait_all(("finished",), 4, [1])
    finally:
        run.end()
    return run.ranks[1].report.result.weights_sha256
