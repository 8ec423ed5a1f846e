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
from benchmarks.recipe_jobs import LORA_RANK
from benchmarks.report import Json
from service.settings import ROOT
from tests.cann.node import create_node
from tests.cann.passes import passing_doctor
from tests.cann.traces import Trace
from workers.common.local_spec import read_spec
from workers.common.spec.model import JobFields
from workers.common.storage.checkpoints.lineage import survey_key
from workers.common.storage.folder import FolderStorage
from workers.common.wire.costs import Survey
from workers.common.wire.protocol import MemoryBudget
from workers.local import LocalRank, LocalRun
from workers.recipes.finetune import FOLDER

DEVICE_BYTES = 64e9
STEPS = 3
MEASURED_STEP = 2
MICRO_BATCHES = 4
"""For each data-parallel rank, as in the recipe's default batch."""
HOST_PROBE = ROOT / "benchmarks" / "programs" / "host_probe" / "host_probe.py"
UPDATE_KERNEL = "aclnnApplyAdamWV2"
SHARED_PLACEHOLDERS = """
import workers.compute.blocks.memory as memory
memory.ResidentValues = memory.RepeatedValues
import workers.compute.operators.fused_attention as attention
attention.LARGE_CALL_COPIES = 4
"""
"""Maps one tile for all placeholders, as on CPUs. Eight ranks would otherwise hold 40 GB of them on the host.

It also shrinks the largest startup case of attention, which the shapes-only mode would skip at a head size of 256.
"""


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
        return max(int(trace.peak_bytes) for trace in self.traces)

    @property
    def training(self) -> Trace:
        """The first rank's events after its startup."""
        trace: Trace = self.traces[0].between(self.planned_at)  # type: ignore[no-untyped-call]
        return trace

    @cached_property
    def steps(self) -> list[Trace]:
        """Each rank's second step, from the end of the first optimizer update to that of the second."""
        traces = [trace.between(self.planned_at) for trace in self.traces]  # type: ignore[no-untyped-call]
        return [Trace(trace.events[slice(*find_updates(trace)[:2])]) for trace in traces]

    @property
    def micro_batch(self) -> Trace:
        """The second micro-batch of the first rank's second step, up to the first kernel of the third."""
        step = self.steps[0]
        table = -(-self.model.config["vocab_size"] // self.spec.params["parts"]), self.model.config["hidden_size"]
        count = self.spec.micro_batch_count * self.spec.layout.model_parallel // len(self.traces)
        return Trace(step.events[slice(*find_micro_batches(step, table, count)[1:3])])


class ShapesOnlyRun(LocalRun):
    """Starts no rank by itself. Each is admitted as if it had a node to itself, since skipped copies take no memory."""

    def __init__(self, spec: Json, code: Path, ranks: int, scratch: Path) -> None:
        super().__init__(spec, code, ranks, scratch, started=0)
        self._memory = MemoryBudget(ranks=ranks, node_ranks=1)


def write_tokens(folder: Path, model: Model, length: int, samples: int) -> Path:
    """Write sequences of random tokens, and return their file."""
    tokens = np.random.default_rng(0).integers(0, model.config["vocab_size"], samples * (length + 1), np.int32)
    np.save(folder / "tokens.npy", tokens)
    return folder / "tokens.npy"


def build_spec(folder: Path, model: Model, data: int | Path, ranks: int, settings: Json) -> Json:
    """Write the model, and return the changes to the recipe's spec. `data` is a file or a length of random samples."""
    layout = settings.get("layout", {})
    batch = ranks // layout.get("tensor", 1) // layout.get("stages", 1) * MICRO_BATCHES
    samples = settings["steps"] * settings.get("shards", batch) * settings.get("shard_batch", 1)
    path = write_tokens(folder, model, data, samples) if isinstance(data, int) else data
    params: Json = {"model": str(model.write(folder / "model")), "data": str(path)}
    params |= {"lora": LORA_RANK, "validation": 0, "parts": layout.get("tensor", 1)}
    params |= {"length": data} if isinstance(data, int) else {}
    spec = {"resources": {"npu": 1}, "precision": {"compute": "bf16"}, "shards": batch, "transport": "hccl"}
    # Skipped kernels have no values for the conformance check to compare.
    spec |= {"epochs": None, "eval_on_start": False, "conformance": "off"}
    return spec | {"checkpoint": {"every_seconds": 0}} | settings | {"params": params | settings.get("params", {})}


def train(  # noqa: PLR0913
    model: Model,
    data: int | Path,
    ranks: int = 1,
    *,
    finishes: bool = False,
    last_step: int = MEASURED_STEP,
    timings: str = "",
    **settings: object,
) -> Run:
    """Run a job with `workers.local`. Unless it `finishes`, it stops after `last_step`, before it saves gigabytes.

    With `timings`, each rank writes the intervals of host_probe.py to that folder.
    """
    settings["steps"] = STEPS if finishes else last_step + 2
    with tempfile.TemporaryDirectory(prefix="muster-npu-") as scratch:
        folder = Path(scratch)
        node = create_node(folder, ranks, memory_gib=DEVICE_BYTES / 2**30, shapes_only=True)  # type: ignore[no-untyped-call]
        spec = read_spec(FOLDER) | build_spec(folder, model, data, ranks, settings)
        code = shutil.copytree(FOLDER, folder / "code", ignore=shutil.ignore_patterns("__pycache__"))
        with (code / "program.py").open("a", encoding="utf-8") as file:
            file.write(SHARED_PLACEHOLDERS)
            if timings:
                shutil.copy(HOST_PROBE, code)
                file.write(f"import_module('.host_probe', __name__).install({timings!r})\n")
        with patch.dict(os.environ, node.variables), passing_doctor(node):
            run = ShapesOnlyRun(spec, code, ranks, folder / "scratch")
            try:
                planned_at = _run_steps(run, ranks, finishes, last_step)
            finally:
                run.end()
        traces = [trace for trace in node.read_traces() if trace.between(planned_at).calls]
        profile = FolderStorage(folder / "scratch/storage").read(survey_key("local"))
    if profile is None:
        raise RuntimeError("the job stored no cost profile")
    survey = msgspec.json.decode(profile, type=Survey)
    return Run(model, run.spec, survey, sorted(traces, key=lambda trace: trace.events[0].size), planned_at)


def _run_steps(run: LocalRun, ranks: int, finishes: bool, last_step: int) -> float:
    """Train, and return the time at which training began."""
    for _ in range(ranks):  # one at a time, because a startup needs gigabytes of host memory
        run.add()
        run.wait_all(("ready",))
    planned_at = time.time()
    run.send_plan(1)
    with run.changed:
        run.changed.wait_for(lambda: any(_has_ended(rank, last_step) for rank in run.ranks))
    if finishes or all(each.report.step < last_step for each in run.ranks):  # the wait raises a failure
        run.wait_all(("finished",), 1)
    return planned_at


def _has_ended(rank: LocalRank, last_step: int) -> bool:
    return bool(rank.report.step >= last_step or rank.report.failure or rank.exit)


def find_updates(trace: Trace) -> list[int]:
    """Return the index after each optimizer update. Matrix products separate the updates."""
    ends = list[int]()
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


def find_micro_batches(step: Trace, table: tuple[int, int], count: int) -> list[int]:
    """Return the index of each micro-batch's first lookup in the embedding table, which has the shape `table`."""
    lookups = [
        index
        for index, event in enumerate(step.events)
        if event.call and event.call.tensors[0].shape == table and not event.call.flops
        if any(tensor.dtype.startswith("int") for tensor in event.call.tensors)
    ]
    per_micro_batch, rest = divmod(len(lookups), count)
    if rest or not lookups:
        raise RuntimeError(f"{len(lookups)} lookups do not divide into {count} micro-batches")
    return lookups[::per_micro_batch]
