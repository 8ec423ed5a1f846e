"""A step of ResNet-18 in fp32 on 32 images of 32 × 32, with `convolutions: optimized`, beside PyTorch.

Both trainers have one thread on the same core, and the figure is CPU time. Muster runs a local rank in its default
execution mode, without the conformance check. PyTorch has its fastest known setting: channels last, in-place
activations, the fused optimizer and a heap of huge pages. Both start from the same weights, and their first losses must
agree.
"""

import os
from collections.abc import Iterator
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from benchmarks.peers.torch_run import PEERS, call_torch
from benchmarks.recipe_jobs import group_metrics, share_fork_server
from benchmarks.repeats import alternate_until_stable
from benchmarks.report import Json
from benchmarks.scoreboard.model import Request, Result
from benchmarks.scoreboard.own_model import wait_for_step
from benchmarks.scoreboard.rows import ROWS
from service.settings import ROOT
from workers.local import LocalRun

PROGRAM = ROOT / "benchmarks" / "programs" / "resnet18"
ROUNDS = range(4, 11)
STEPS = 8
WARM_UP_STEPS = 2
BATCH_SIZE = 32
COMPARED_STEPS = 3
LOSS_TOLERANCE = 3e-4
"""Rounding flips activations near zero, so the losses drift apart from step to step."""
SPEC: Json = {"name": "resnet", "program": "program:build", "shards": 1, "shard_batch": BATCH_SIZE, "steps": STEPS + 1}
SPEC |= {"params": {"samples": STEPS * BATCH_SIZE}, "shuffle": False, "convolutions": "optimized", "conformance": "off"}
SPEC |= {"checkpoint": {"every_seconds": 0}}


@dataclass(frozen=True, slots=True)
class Run:
    """The median CPU time of a step after the warm-up, and the losses of the compared steps."""

    seconds: float
    losses: list[float]


def run_muster(scratch: Path) -> Run:
    """End the job when its last step begins."""
    with TemporaryDirectory(dir=scratch) as folder:
        run = LocalRun(SPEC, PROGRAM, 1, Path(folder), share_fork_server(scratch))
        try:
            run.wait_all(("ready",))
            run.send_plan(1)
            clock = [wait_for_step(run.ranks[0], step) for step in range(WARM_UP_STEPS, STEPS + 1)]
        finally:
            run.end()
    return Run(float(np.median(np.diff(clock))), group_metrics(run.ranks[0].records)["loss"][:COMPARED_STEPS])


def run_pytorch() -> Run:
    """Train on the same batches."""
    [found] = call_torch(PEERS / "resnet_step.py", ("train_resnet", STEPS, BATCH_SIZE), heap="huge pages")
    return Run(float(np.median(found["seconds"][WARM_UP_STEPS:])), found["losses"][:COMPARED_STEPS])


def measure(request: Request) -> Iterator[Result]:
    """Run both trainers in turns, until their ratio is stable."""
    runs = {"Muster": lambda: run_muster(request.scratch), "PyTorch": run_pytorch}
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, [min(cores)])
    try:
        ours, theirs = alternate_until_stable(runs, attrgetter("seconds"), ROWS["resnet"].tolerance, ROUNDS).values()
    finally:
        os.sched_setaffinity(0, cores)
    error = float(np.abs(np.subtract(ours[0].losses, theirs[0].losses)).max())
    wrong = "" if error <= LOSS_TOLERANCE else f"Muster has the losses {ours[0].losses}, and PyTorch {theirs[0].losses}"
    references = {"PyTorch": [run.seconds for run in theirs]}
    yield Result("resnet", [run.seconds for run in ours], references, wrong, {"largest loss difference": error})
