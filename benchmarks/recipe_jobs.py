"""Measured runs of the fine-tuning recipe on local ranks, with the defaults that `muster finetune` chooses."""

import json
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from pydoc_data.topics import topics
from statistics import median_low
from tempfile import TemporaryDirectory

import numpy as np
from tokenizers import Tokenizer

from benchmarks.report import Json
from benchmarks.scoreboard.model import Result
from service.settings import ROOT
from workers.common.wire.hub_access import read_hub_access
from workers.common.wire.reports import RankReport, Record
from workers.host.forking import ForkServers
from workers.local import LocalRun
from workers.memory.system import read_counters
from workers.recipes.finetune import FOLDER
from workers.weights.pretrained.hub import ModelSource

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
CORES = 2
LORA_RANK = 8
PLAIN_ADAMW: Json = {"learning_rate": 1e-4, "schedule": "constant", "warmup": 0, "weight_decay": 0.01}
PLAIN_ADAMW |= {"clip_norm": 0, "validation": 0}
"""The params with which the recipe computes the same steps as a bare training loop."""
LOSS_TOLERANCE = 1e-4
ROUTED_TOLERANCE = 3e-4
ROUTED_DRIFT = 0.01
"""With experts, losses may differ by ROUTED_TOLERANCE plus this share of their change since the first step.

Rounding decides near ties between experts. In transformers, giving one of 1,024 tokens its next-best expert changes
that step's loss by up to 1.2e-4, and the loss three steps later by 0.55 % of its change.
"""


@dataclass(frozen=True, slots=True)
class Training:
    """A run of Muster or of a peer."""

    seconds: Sequence[float]
    """Of each step."""
    metrics: Mapping[str, Sequence[float]]
    peak_bytes: int
    """The sum of its training processes' peak RSS, including their startup. A memory row uses `watch_memory`."""

    @property
    def step_seconds(self) -> float:
        """The median without the first step. The second may still fault in new memory, so the lower median counts."""
        return median_low(self.seconds[1:])


def confine_to_cores() -> None:
    """Give this process and its later children the same number of cores on any machine."""
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CORES])


def fetch_model() -> Path:
    """Download MODEL unless it is cached, and return its folder."""
    return ModelSource(read_hub_access(os.environ)).fetch(MODEL).folder


def tokenize_text(model: Path) -> list[int]:
    """Return the token ids of Python's help topics."""
    text = "\n".join(topics[name] for name in sorted(topics))
    return list(Tokenizer.from_file(str(model / "tokenizer.json")).encode(text).ids)


def write_records(path: Path, records: Sequence[Json]) -> Path:
    """Write JSON Lines, and return the path."""
    path.write_text("".join(f"{json.dumps(record)}\n" for record in records), encoding="utf-8")
    return path


def write_batches(folder: Path, records: Sequence[Json], size: int) -> Path:
    """Write consecutive records as the steps of peers/transformers_step.py, and return the path."""
    path = folder / "batches.json"
    path.write_text(json.dumps([records[begin : begin + size] for begin in range(0, len(records), size)]), "utf-8")
    return path


def preview_job(params: Json, *options: str) -> Json:
    """Return the `spec` and `preview` of a dry run of `muster finetune`. The spec names files by their paths."""
    command = [sys.executable, "-m", "api.cli", "finetune", params["model"], params["data"], "--dry-run", "--json"]
    command += [f"--reward={reward}" for reward in params.get("reward", ())]
    plain = params.keys() - {"model", "data", "reward"}
    command += [f"--set=params.{name}={json.dumps(params[name])}" for name in sorted(plain)]
    with TemporaryDirectory() as home:
        without_service = os.environ | {"MUSTER_HOME": home, "MUSTER_URL": ""}
        found: Json = json.loads(subprocess.check_output([*command, *options], cwd=ROOT, env=without_service))
    found["spec"]["params"] |= params
    del found["spec"]["data"]
    return found


def choose_spec(params: Json, batch_size: int, steps: int, ranks: int = 1, *further: str) -> Json:
    """Return the spec of a job that reads its records in order."""
    options = f"--global-batch-size={batch_size}", f"--steps={steps}", f"--ranks={ranks}", "--set=shuffle=false"
    return dict(preview_job(params, *options, *further)["spec"])


def read_peak_bytes(pid: int) -> int:
    """Return the sum of the peak RSS of a process and its descendants, or 0 if it is exiting."""
    try:
        own = read_counters(Path(f"/proc/{pid}/status")).get("VmHWM", 0)
        # psutil would scan all processes, at the expense of the timed job.
        children = " ".join(path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/children"))
    except (FileNotFoundError, ProcessLookupError):
        return 0
    return own + sum(read_peak_bytes(int(child)) for child in children.split())


def share_fork_server(scratch: Path) -> ForkServers:
    """Return the fork server with which a measurement's successive runs import MindSpore once."""
    return ForkServers(scratch / "forks", timedelta(seconds=60))


def group_metrics(records: Sequence[Record]) -> dict[str, list[float]]:
    """Return the values of one rank's metrics by name."""
    metrics = defaultdict(list)
    for record in records:
        if record.kind in ("metric", "reading"):
            metrics[record.name].append(record.value)
    return dict(metrics)


def train_recipe(spec: Json, scratch: Path) -> Training:
    """Run a job's steps without periodic checkpoints, and end it when it begins to save the last one."""
    spec = spec | {"checkpoint": {"every_seconds": 0}}
    peaks = [0]

    def note_peak(report: RankReport) -> None:
        if report.state in ("training", "saving"):
            peaks.append(sum(read_peak_bytes(rank.process.pid) for rank in run.ranks))

    with TemporaryDirectory(dir=scratch) as folder:
        run = LocalRun(spec, FOLDER, spec["ranks"]["initial"], Path(folder), share_fork_server(scratch))
        run.told = note_peak
        try:
            run.wait_all(("ready",))
            run.send_plan(1)
            run.wait_all(("saving", "finished", "parked"), 1)
        finally:
            run.end()
    metrics = group_metrics(run.ranks[0].records)
    return Training(list_step_seconds(metrics, spec["steps"]), metrics, max(peaks))


def list_step_seconds(metrics: Mapping[str, Sequence[float]], steps: int) -> list[float]:
    """Return the duration of each of a job's steps. Raises RuntimeError if one is missing."""
    seconds = [count / rate for count, rate in zip(metrics["tokens"], metrics["tokens_per_second"], strict=True)]
    if len(seconds) != steps:
        raise RuntimeError(f"the job reported {len(seconds)} of {steps} steps")
    return seconds


def compare_steps(row: str, ours: Training, peer: str, theirs: Training, *, has_experts: bool = False) -> Result:
    """Return the step times of two runs that must have equal losses."""
    found, expected = (run.metrics["loss"] for run in (ours, theirs))
    errors = np.array([abs(one - other) for one, other in zip(found, expected, strict=True)])
    changes = np.abs(np.subtract(expected, expected[0]))
    tolerances = ROUTED_TOLERANCE + ROUTED_DRIFT * changes if has_experts else LOSS_TOLERANCE
    wrong = "" if np.all(errors <= tolerances) else f"Muster has the losses {found}, and {peer} has {expected}"
    details = {"peak RSS, GB": ours.peak_bytes / 1e9, f"peak RSS of {peer}, GB": theirs.peak_bytes / 1e9}
    details["largest loss difference"] = float(errors.max())
    return Result(row, [ours.step_seconds], {peer: [theirs.step_seconds]}, wrong, details)
