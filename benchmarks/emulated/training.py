"""LoRA jobs on an emulated node in the shapes-only mode, and the steps and micro-batches in their traces."""

import os
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

import msgspec
import numpy as np

from benchmarks.emulated.models import Model
from benchmarks.finetuning.workload import PROGRAM
from benchmarks.report import Json
from service.planning.layouts import choices
from tests.cann.node import create_node
from tests.cann.traces import Trace
from workers.common.local_spec import read_spec
from workers.common.storage.folder import FolderStorage
from workers.common.storage.lineage import survey_key
from workers.common.wire.costs import Survey
from workers.local import LocalRun

STEPS = 3
MICRO_BATCHES = 4
"""For each rank, as in the recipe's default batch."""
LORA_RANK = 8


@dataclass(frozen=True)
class Run:
    """What the first rank of a job did."""

    planned_bytes: int
    """What `muster plan` predicts for one rank from the job's cost profile."""
    whole: Trace
    step: Trace
    """The last step but one, up to the first kernel of the next."""
    micro_batch: Trace
    """That step's second micro-batch, up to the first kernel of the third."""


def build_spec(folder: Path, model: Model, length: int, ranks: int, settings: Json) -> Json:
    """Write the model and random tokens to a folder, and return the changes to the recipe's spec."""
    batch = ranks * MICRO_BATCHES
    tokens = np.random.default_rng(0).integers(0, model.config["vocab_size"], STEPS * batch * (length + 1), np.int32)
    np.save(folder / "tokens.npy", tokens)
    params = {"model": str(model.write(folder / "model")), "data": str(folder / "tokens.npy")}
    params |= {"lora": LORA_RANK, "length": length, "validation": 0}
    spec = {"params": params, "resources": {"npu": 1}, "precision": {"compute": "bf16"}, "shards": batch}
    # Skipped kernels have no values for the conformance check to compare.
    spec |= {"epochs": None, "steps": STEPS, "eval_on_start": False, "conformance": "off"}
    return spec | {"checkpoint": {"every_seconds": 0}} | settings


def train(model: Model, length: int, ranks: int = 1, *, finishes: bool = False, **settings: object) -> Run:
    """Run a job with `workers.local`. Unless it `finishes`, it is stopped before it saves and hashes gigabytes."""
    with tempfile.TemporaryDirectory(prefix="muster-npu-") as scratch:
        folder = Path(scratch)
        node = create_node(folder, ranks, shapes_only=True)
        spec = read_spec(PROGRAM) | build_spec(folder, model, length, ranks, settings)
        with patch.dict(os.environ, node.variables):
            run = LocalRun(spec, PROGRAM, ranks, folder / "scratch")
        try:
            run.wait_all(("ready",))
            planned = time.time()
            run.send_plan(1)
            first = run.ranks[0]
            with run.changed:
                run.changed.wait_for(lambda: first.report.step == STEPS or first.report.failure or first.exit)
            if finishes or first.report.step < STEPS:  # the wait raises a failure
                run.wait_all(("finished",), 1)
        finally:
            run.end()
        whole = next(
            trace for trace in node.read_traces() if trace.events[0].size == 0 and trace.between(planned).calls
        )
        survey = msgspec.json.decode(FolderStorage(folder / "scratch/storage").read(survey_key("local")), type=Survey)
    prediction = choices(survey, 1)[0].memory
    starts = find_micro_batches(whole, model, planned)
    step = Trace(whole.events[starts[-2 * MICRO_BATCHES] : starts[-MICRO_BATCHES]])
    micro_batch = Trace(whole.events[starts[1 - 2 * MICRO_BATCHES] : starts[2 - 2 * MICRO_BATCHES]])
    return Run(prediction, whole, step, micro_batch)


def find_micro_batches(trace: Trace, model: Model, planned: float) -> list[int]:
    """Return the index of each micro-batch's first lookup in the embedding table."""
    table = model.config["vocab_size"], model.config["hidden_size"]
    lookups = [
        index
        for index, event in enumerate(trace.events)
        if event.time > planned and event.call and event.call.tensors[0].shape == table and not event.call.flops
        if any(tensor.dtype.startswith("int") for tensor in event.call.tensors)
    ]
    per_micro_batch, rest = divmod(len(lookups), STEPS * MICRO_BATCHES)
    if rest or not lookups:
        raise RuntimeError(f"{len(lookups)} lookups do not divide into {STEPS * MICRO_BATCHES} micro-batches")
    return lookups[::per_micro_batch]
