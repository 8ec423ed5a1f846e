"""Trains Llamas that fit no single rank, on 4 ranks of at most 3 GB each.

The weights are generated. The 1.7 B model has 6.8 GB of them, and trains only its last layer on 16-token sequences. The
0.3 B model trains all layers on 256-token sequences; its weights, gradients and Adam moments take 5.1 GB.

Each job loses a rank, restores its checkpoint into another layout, and is exported. Its weights must equal those of an
uninterrupted job. `muster plan` runs first, in its own process. Nothing is timed. The run needs 13 GB of memory and
25 GB of disk.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import isfinite, prod
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np

from benchmarks.finetuning.workload import PLAIN_ADAMW, PROGRAM
from benchmarks.report import Json, Report, create_parser
from benchmarks.service import Service, running
from service.settings import ROOT
from workers.memory.system import read_counters

RANKS, STEPS, CHECKPOINT_STEP, MAX_ERROR = 4, 6, 3, 0.1
LAYOUTS = {"tensor": 1, "stages": 4}, {"tensor": 2, "stages": 2}
"""The layouts before and after the failure."""
TIMEOUT_SECONDS, POLL_SECONDS, SAMPLES_PER_POLL = 1800, 0.25, 5


@dataclass(frozen=True, slots=True)
class Shape:
    """A model with tied embeddings, its sequence length, and the memory limit per rank in bytes."""

    layers: int
    frozen_layers: int
    width: int
    vocabulary: int
    length: int
    limit: int

    @property
    def parameters(self) -> int:
        """The parameter count."""
        return self.width * (self.layers * (16 * self.width + 2) + self.vocabulary + 1)

    def build_spec(self, tokens: Path) -> Json:
        """Return the spec of a job that trains from scratch."""
        config = {"num_hidden_layers": self.layers, "hidden_size": self.width, "intermediate_size": 4 * self.width}
        config |= {"num_attention_heads": self.width // 64, "num_key_value_heads": self.width // 64}
        config |= {"vocab_size": self.vocabulary, "tie_word_embeddings": True, "model_type": "llama"}
        params = {"config": config, "frozen_layers": self.frozen_layers, "length": self.length, "parts": 2}
        params |= PLAIN_ADAMW | {"model": None, "data": str(tokens)}
        spec = {"params": params, "resources": {"memory": self.limit}, "steps": STEPS}
        return spec | {"execution": "blocks", "shards": 2, "shard_batch": 1}


SHAPES = {
    "1.7b": Shape(24, 23, 2048, 49152, 16, 3 * 10**9),
    "0.3b": Shape(16, 0, 1024, 49152, 256, 3 * 10**9),
    "small": Shape(8, 0, 512, 8192, 128, 750 * 10**6),
}
PUBLISHED = ["1.7b", "0.3b"]
FIXED_RANKS = {"initial": RANKS, "min": RANKS, "max": RANKS}


def run_plan(spec: Json) -> list[list[int]]:
    """Return the peak of each rank that `muster plan` predicts, for each of the layouts."""
    changes = [f"--set={name}={json.dumps(value)}" for name, value in spec.items()]
    command = [sys.executable, "-m", "api.cli", "plan", str(PROGRAM), f"--ranks={RANKS}", "--json", *changes]
    found = json.loads(subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout)
    plain = [choice for choice in found if choice["schedule"] == "1f1b"]
    return [next(each["rank_memory"] for each in plain if layout.items() <= each.items()) for layout in LAYOUTS]


def watch_peaks(service: Service, job: str, after: int, is_done: Callable[[], object]) -> list[int]:
    """Return the peak RSS of each rank in the generations above `after`, once `is_done`."""
    peaks, deadline = [0] * RANKS, time.monotonic() + TIMEOUT_SECONDS
    while not is_done():
        if (status := service.client.job(job))["phase"] == "FAILED" or time.monotonic() > deadline:
            raise RuntimeError(status["reason"])
        ranks = [rank for rank in service.client.rows(job, "ranks") if rank["generation"] > after]
        for _ in range(SAMPLES_PER_POLL):
            time.sleep(POLL_SECONDS / SAMPLES_PER_POLL)
            for rank in ranks:
                with suppress(FileNotFoundError, ProcessLookupError):  # it has not started, or has exited
                    peak = read_counters(Path(f"/proc/{rank['pid']}/status")).get("VmHWM", 0)
                    peaks[rank["rank"]] = max(peaks[rank["rank"]], peak)
    return peaks


def train_through_failure(service: Service, spec: Json) -> tuple[str, list[list[int]]]:
    """Kill a rank after the first checkpoint and request the other layout. Return the job and its peaks in both."""
    client = service.client
    job = service.submit(
        PROGRAM,
        **spec,
        layout=LAYOUTS[0],
        ranks=FIXED_RANKS,
        checkpoint={"every_seconds": 0, "every_steps": CHECKPOINT_STEP},
        backoff={"RANK_CRASH": {"initial": 5}},  # time for the layout request
        pace_ms=500,  # a small model must not finish before the kill
    )
    before = watch_peaks(service, job, 0, lambda: client.rows(job, "checkpoints"))
    os.kill(client.rows(job, "ranks")[1]["pid"], signal.SIGKILL)
    watch_peaks(service, job, 0, lambda: client.job(job)["phase"] != "RUNNING")
    client.layout(job, **LAYOUTS[1])
    return job, [before, watch_peaks(service, job, 1, lambda: client.job(job)["phase"] == "SUCCEEDED")]


def train_uninterrupted(spec: Json) -> str:
    """Return the weights hash of a job without failures. It has its own service, whose files are then deleted."""
    with running(RANKS) as service:
        service.finish(job := service.submit(PROGRAM, **spec, layout=LAYOUTS[0], ranks=FIXED_RANKS))
        return service.client.job(job)["result"]["weights_sha256"]


def count_exported_parameters(service: Service, job: str) -> int:
    """Export the job, verify the archive's checksums, and return the number of weight values in it."""
    with tempfile.TemporaryDirectory(prefix="muster-export-") as folder:
        service.client.export(job, path := Path(folder, "export.zip"))
        with zipfile.ZipFile(path) as archive, archive.open("weights.safetensors") as file:
            header = json.loads(file.read(size := int.from_bytes(file.read(8), "little")))
            count = sum(prod(tensor["shape"]) for name, tensor in header.items() if name != "__metadata__")
            if archive.testzip() or archive.getinfo(file.name).file_size != 8 + size + 4 * count:
                raise RuntimeError("the exported weights are damaged")
    return int(count)


def measure_shape(report: Report, name: str) -> None:
    """Plan, train, fail, restore and export one of the shapes."""
    shape = SHAPES[name]
    with tempfile.TemporaryDirectory(prefix="muster-tokens-") as folder:
        text = "\n".join(topics[topic] for topic in sorted(topics))
        np.save(tokens := Path(folder, "tokens.npy"), np.frombuffer(text.encode(), np.uint8))
        planned = run_plan(spec := shape.build_spec(tokens))
        expected = train_uninterrupted(spec)
        with running(RANKS) as service:
            job, measured = train_through_failure(service, spec)
            last, status = service.finish(job), service.client.job(job)
            exported = count_exported_parameters(service, job)
    errors = []
    for layout, peaks, estimates in zip(LAYOUTS, measured, planned, strict=True):
        for rank, (peak, estimate) in enumerate(zip(peaks, estimates, strict=True)):
            errors.append(100 * (estimate / peak - 1))
            label = "{name}, tensor {tensor}, stages {stages}".format(name=name, **layout)
            report.row(label, rank, peak / 1e6, estimate / 1e6, errors[-1])
    highest, worst, loss = max(map(max, measured)), max(map(abs, errors)), status["metrics"]["loss"]
    is_restored = last["from_step"] == CHECKPOINT_STEP and LAYOUTS[1].items() <= status["spec"]["layout"].items()
    digest = status["result"]["weights_sha256"]
    for goal, value, is_met in (
        (f"peak RSS of each rank at most {shape.limit / 1e9:g} GB", highest / 1e9, highest <= shape.limit),
        (f"muster plan within {100 * MAX_ERROR:g} % for each rank", worst, worst <= 100 * MAX_ERROR),
        ("resumes in another layout after losing a rank", f"from step {last['from_step']}", is_restored),
        ("same weights as an uninterrupted job", digest[:8], digest == expected),
        ("the final loss is finite", f"{loss}"[:5], loss is not None and isfinite(loss)),
        (f"exports all {shape.parameters:,} parameters", f"{exported:,}", exported == shape.parameters),
    ):
        report.goal(f"{name}: {goal}", value, is_met)
    report.figures[name] = {"parameters": shape.parameters, "measured": measured, "planned": planned}


def main() -> int:
    """Run the benchmark and report its goals."""
    parser = create_parser(__doc__)
    parser.add_argument("--shape", choices=SHAPES, help="run only this model; the result is not published")
    options = parser.parse_args()
    columns = ("layout", "rank", "peak RSS, MB", "muster plan, MB", "error, %")
    report = Report(f"memory_wall_{options.shape}" if options.shape else "memory_wall", columns)
    for name in [options.shape] if options.shape else PUBLISHED:
        measure_shape(report, name)
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
