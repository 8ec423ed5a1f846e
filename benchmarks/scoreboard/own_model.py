"""The CPU time of a step of a user's own model, a small GPT, beside the same model in PyTorch.

The GPT has four blocks of width 256, and a step has eight micro-batches of 8 × 128 tokens. Muster runs one local rank
in its default execution mode, without the conformance check. PyTorch has fused kernels for attention and GELU, and
keeps freed memory in its heap. Both have one compute thread. CPU time covers all threads of the process, because graph
mode also uses an idle core for part of each matmul. The first step is not timed.

A detail gives the time of the same network in plain MindSpore, which separates its kernels from Muster's overhead.
"""

import json
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import psutil

from benchmarks.peers.torch_run import PEERS, call_torch
from benchmarks.recipe_jobs import confine_to_cores
from benchmarks.report import Json
from benchmarks.scoreboard.model import Request, Result
from benchmarks.service import run_in_tree
from service.settings import ROOT
from workers.common.wire.activity import read_page
from workers.local import LocalRank, LocalRun

GPT = ROOT / "benchmarks" / "programs" / "gpt"
STEPS = 4
MICRO_BATCHES = 8
SPEC: Json = {"name": "gpt", "program": "program:build", "shards": MICRO_BATCHES, "shard_batch": 8, "steps": STEPS + 1}
"""A step ends where the next begins, so the job has a further one."""
POLL_SECONDS = 0.005


def wait_for_step(rank: LocalRank, step: int) -> float:
    """Return the rank's CPU seconds when it begins the step with this index."""
    while read_page(rank.process.folder / "phase")[1] < step:
        if rank.exit or rank.report.failure:
            raise RuntimeError(f"the rank failed before step {step}: {rank.report.failure or rank.exit}")
        time.sleep(POLL_SECONDS)
    times = psutil.Process(rank.process.pid).cpu_times()
    return float(times.user + times.system)


def time_muster(scratch: Path) -> list[float]:
    """Return the CPU seconds of each step after the first."""
    run = LocalRun(SPEC | {"checkpoint": {"every_seconds": 0}}, GPT, 1, scratch)
    try:
        run.wait_all(("ready",))
        run.send_plan(1)
        return list(np.diff([wait_for_step(run.ranks[0], step) for step in range(1, STEPS + 1)]))
    finally:
        run.end()


def measure(request: Request) -> Iterator[Result]:
    """Run each framework once."""
    confine_to_cores()
    [theirs] = call_torch(PEERS / "gpt_step.py", ("train_gpt", STEPS, MICRO_BATCHES), heap="kept")
    ours = time_muster(request.scratch)
    plain = json.loads(run_in_tree(ROOT, str(GPT / "plain.py"), str(STEPS), str(MICRO_BATCHES)).splitlines()[-1])
    yield Result("gpt", ours, {"PyTorch": theirs[1:]}, details={"plain MindSpore, s": float(np.median(plain[1:]))})
