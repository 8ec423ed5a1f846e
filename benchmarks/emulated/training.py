"""Fine-tuning jobs on an emulated node in the shapes-only mode, and the steps and micro-batches in their traces."""

import os
import shutil
import tempfile
import time
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from unittest.mock import patch

import msgspec
import numpy as np

from benchmarks.emulated.models import Model
from benchmarks.finetuning.workload import PROGRAM
from benchmarks.report import Json
from tests.cann.node import create_node
from tests.cann.traces import Trace
from workers.common.local_spec import read_spec
from workers.common.spec.model import JobFields
from workers.common.storage.folder import FolderStorage
from workers.common.storage.lineage import survey_key
from workers.common.wire.costs import Survey
from workers.common.wire.protocol import MemoryBudget
from workers.local import LocalRank, LocalRun

DEVICE_BYTES = 64e9
STEPS = 3
MEASURED_STEP = 2
MICRO_BATCHES = 4
"""For each data-parallel rank, as in the recipe's default batch."""
LORA_RANK = 8
UPDATE_KERNEL = "aclnnApplyAdamWV2"
SHARED_PLACEHOLDERS = """
import workers.compute.blocks.memory as memory
memory.ResidentValues = memory.RepeatedValues
"""
"""Maps one tile for all placeholders, as on CPUs. Eight ranks would otherwise hold 40 GB of them on the host."""


@dataclass(frozen=True)
class Run:
    """What the ranks of a job did."""

    model: Model
    spec: JobFields
    survey: Survey
    """The job's cost profile, from which `muster plan` predicts."""
    traces: list[Trace]
    """By rank, from its start."""
    planned_at: float
    """When the startup had ended."""

    @property
    def peak_bytes(self) -> int:
        """The most memory that a rank has held on its device."""
        return max(trace.peak_bytes for trace in self.traces)

    @property
    def training(self) -> Trace:
        """The first rank's events after its startup."""
        return self.traces[0].between(self.planned_at)

    @cached_property
    def steps(self) -> list[Trace]:
        """Each rank's second step, from the end of the first optimizer update to that of the second."""
        traces = [trace.between(self.planned_at) for trace in self.traces]
        return [Trace(trace.events[slice(*find_updates(trace)[:2])]) for trace in traces]

    @property
    def micro_batch(self) -> Trace:
        """The second micro-batch of the first rank's second step, up to the first kernel of the third."""
        step = self.steps[0]
        table = -(-self.model.config["vocab_size"] // self.spec.params["parts"]), self.model.config["hidden_size"]
        return Trace(step.events[slice(*find_micro_batches(step, table)[1:3])])


class ShapesOnlyRun(LocalRun):
    """Starts no rank by itself. Each is admitted as if it had a node to itself, since skipped copies take no memory."""

    def __init__(self, spec: Json, code: Path, ranks: int, scratch: Path) -> None:
        super().__init__(spec, code, ranks, scratch, started=0)
        self._memory = MemoryBudget(ranks=ranks, node_ranks=1)


def build_spec(folder: Path, model: Model, length: int, ranks: int, settings: Json) -> Json:
    """Write the model and random tokens to a folder, and return the changes to the recipe's spec."""
    layout = settings.get("layout", {})
    batch = ranks // layout.get("tensor", 1) // layout.get("stages", 1) * MICRO_BATCHES
    tokens = np.random.default_rng(0).integers(
        0, model.config["vocab_size"], (STEPS + 1) * batch * (length + 1), np.int32
    )
    np.save(folder / "tokens.npy", tokens)
    params = {"model": str(model.write(folder / "model")), "data": str(folder / "tokens.npy")}
    params |= {"lora": LORA_RANK, "length": length, "validation": 0, "parts": layout.get("tensor", 1)}
    spec = {"resources": {"npu": 1}, "precision": {"compute": "bf16"}, "shards": batch, "transport": "hccl"}
    # Skipped kernels have no values for the conformance check to compare.
    spec |= {"epochs": None, "eval_on_start": False, "conformance": "off"}
    return spec | {"checkpoint": {"every_seconds": 0}} | settings | {"params": params | settings.get("params", {})}


def train(model: Model, length: int, ranks: int = 1, *, finishes: bool = False, **settings: object) -> Run:
    """Run a job with `workers.local`. Unless it `finishes`, it is stopped before it saves and hashes gigabytes."""
    with tempfile.TemporaryDirectory(prefix="muster-npu-") as scratch:
        folder = Path(scratch)
        node = create_node(folder, ranks, memory_gib=DEVICE_BYTES / 2**30, shapes_only=True)
        spec = read_spec(PROGRAM) | build_spec(folder, model, length, ranks, settings)
        spec["steps"] = STEPS if finishes else STEPS + 1
        code = shutil.copytree(PROGRAM, folder / "code", ignore=shutil.ignore_patterns("__pycache__"))
        with (code / "program.py").open("a", encoding="utf-8") as file:
            file.write(SHARED_PLACEHOLDERS)
        with patch.dict(os.environ, node.variables):
            run = ShapesOnlyRun(spec, code, ranks, folder / "scratch")
            try:
                planned_at = _run_steps(run, ranks, finishes)
            finally:
                run.end()
        traces = [trace for trace in node.read_traces() if trace.between(planned_at).calls]
        survey = msgspec.json.decode(FolderStorage(folder / "scratch/storage").read(survey_key("local")), type=Survey)
    return Run(model, run.spec, survey, sorted(traces, key=lambda trace: trace.events[0].size), planned_at)


def _run_steps(run: LocalRun, ranks: int, finishes: bool) -> float:
    """Train, and return the time at which training began."""
    for _ in range(ranks):  # one at a time, because a startup needs gigabytes of host memory
        run.add()
        run.wait_all(("ready",))
    planned_at = time.time()
    run.send_plan(1)
    with run.changed:
        run.changed.wait_for(lambda: any(map(_has_ended, run.ranks)))
    if finishes or all(each.report.step < MEASURED_STEP for each in run.ranks):  # the wait raises a failure
        run.wait_all(("finished",), 1)
    return planned_at


def _has_ended(rank: LocalRank) -> bool:
    return bool(rank.report.step >= MEASURED_STEP or rank.report.failure or rank.exit)


def find_updates(trace: Trace) -> list[int]:
    """Return the index after each optimizer update. Matrix products separate the updates."""
    ends = []
    is_separate = True
    for index, event in enumerate(trace.events):
        if event.call and event.call.name == UPDATE_KERNEL:
            ends[len(ends) if is_separate else -1 :] = [index + 1]
            is_separate = False
        elif event.call and event.call.flops:
            is_separate = True
    if len(ends) < MEASURED_STEP:
        raise RuntimeError(f"a rank has {len(ends)} optimizer updates")
    return ends


def find_micro_batches(step: Trace, table: tuple[int, int]) -> list[int]:
    """Return the index of each micro-batch's first lookup in the embedding table, which has the shape `table`."""
    lookups = [
        index
        for index, event in enumerate(step.events)
        if event.call and event.call.tensors[0].shape == table and not event.call.flops
        if any(tensor.dtype.startswith("int") for tensor in event.call.tensors)
    ]
    per_micro_batch, rest = divmod(len(lookups), MICRO_BATCHES)
    if rest or not lookups:
        raise RuntimeError(f"{len(lookups)} lookups do not divide into {MICRO_BATCHES} micro-batches")
    return lookups[::per_micro_batch]
