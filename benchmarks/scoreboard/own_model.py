"""Steps of a user's own model, a small GPT, on one rank and on two, beside the same model in PyTorch.

The GPT has four blocks of width 256, and a step has eight micro-batches of 8 × 128 tokens. Muster runs local ranks in
its default execution mode, without the conformance check. PyTorch uses DTensor and 1F1B, and has fused kernels for
attention and GELU. Both have one thread per rank, but in graph mode, a single rank also uses the idle core for part of
each matmul. A step time is the median of all steps. Muster's layouts must give one hash.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from math import prod
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.peers.torch_run import PEERS, TIMEOUT, run_torch
from benchmarks.recipe_jobs import confine_to_cores, read_peak_bytes, share_fork_server
from benchmarks.report import Json
from benchmarks.scoreboard.model import Request, Result
from service.settings import ROOT
from workers.common.wire.reports import RankReport
from workers.local import run_local

GPT = ROOT / "benchmarks" / "programs" / "gpt"
SPEC: Json = {"name": "gpt", "program": "program:build", "shards": 8, "shard_batch": 8, "steps": 3}
LAYOUTS = {"gpt-tensor": {"tensor": 2}, "gpt-pipeline": {"stages": 2}}


@dataclass(frozen=True, slots=True)
class Run:
    """The step time, the first rank's peak RSS, and the hash of Muster's weights."""

    seconds: float
    peak_bytes: int
    weights_sha256: str = ""


def run_muster(layout: dict[str, int], scratch: Path) -> Run:
    """Train to the end. The slowest rank's step time counts."""
    peaks = [0]

    def note_peak(report: RankReport) -> None:
        if report.state in ("training", "saving"):
            peaks.append(read_peak_bytes(report.pid))

    spec = SPEC | {"layout": layout}
    with TemporaryDirectory(dir=scratch) as folder:
        run = run_local(spec, GPT, prod(layout.values()), Path(folder), note_peak, servers=share_fork_server(scratch))
    return Run(max(report.seconds["step_whole"] for report in run.reports), max(peaks), run.result.weights_sha256)


def run_pytorch(layout: dict[str, int]) -> Run:
    """Train the same number of steps."""
    how = "staged" if "stages" in layout else "whole"
    arguments = f"--how={how}", f"--count={SPEC['shards']}", f"--steps={SPEC['steps']}"
    found = run_torch(str(PEERS / "gpt_step.py"), prod(layout.values()), arguments, TIMEOUT)
    return Run(median(found["seconds"]), found["peak_bytes"])


def measure(request: Request) -> Iterator[Result]:
    """Run one rank, which gives the expected hash, and then the selected layouts."""
    confine_to_cores()
    theirs = run_pytorch({})
    single = run_muster({}, request.scratch)
    yield Result("gpt", [single.seconds], {"PyTorch": [theirs.seconds]})
    yield Result("gpt-memory", [single.peak_bytes / 1e9], {"PyTorch": [theirs.peak_bytes / 1e9]})
    for row in (row for row in LAYOUTS if row in request.rows):
        theirs = run_pytorch(LAYOUTS[row])
        ours = run_muster(LAYOUTS[row], request.scratch)
        wrong = "" if ours.weights_sha256 == single.weights_sha256 else "the weights differ from those of one rank"
        details = {"speedup over one rank": single.seconds / ours.seconds}
        yield Result(row, [ours.seconds], {"PyTorch": [theirs.seconds]}, wrong, details)
