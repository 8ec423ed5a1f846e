"""Peak memory per rank under tensor parallelism, pipeline parallelism, ZeRO-1 and ZeRO-3.

The weights and Adam's two moments total 400 MB. Each job trains and saves a checkpoint, which new ranks restore and
train on. The peak is the highest RSS of any rank in either run, above that of a rank with a trivial model in the same
mode. The goals apply to blocks mode, which is meant for large models. In graph mode every rank builds the whole model.

ZeRO-1 is compared with data parallelism on as many ranks, because RSS includes the all-reduce buffers of peers.

ZeRO-3 is compared with PyTorch's FSDP2 over Gloo, which shards each decoder layer. Both fine-tune all weights of a
model with SmolLM2-360M's shapes in fp32 with AdamW. A rank has one thread, and one sequence of 256 tokens per step.
These peaks are whole processes. Muster's includes its startup and a checkpoint, and FSDP2's only training. For the
step times, the frameworks alternate for three runs of three steps, and PyTorch keeps freed memory in its heap.
"""

import sys
import tempfile
from pathlib import Path

from benchmarks.finetuning.sharding import report_sharding
from benchmarks.peaks import watch_peak
from benchmarks.report import Json, Report, options
from service.settings import ROOT
from tests.fork_servers import SERVERS
from workers.common.storage.folder import FolderStorage
from workers.common.storage.lineage import read_lineage
from workers.local import LocalRun

CODE = ROOT / "benchmarks" / "programs" / "wide"
BLOCKS = 8
STEPS = 3
MB = 1 << 20
MOMENTS_MB = 2 * BLOCKS * 4 * 1024 * 1024 * 4 / MB
LAYOUTS: dict[str, tuple[int, dict[str, int]]] = {
    "one rank": (1, {}),
    "tensor 2, stages 2": (4, {"tensor": 2, "stages": 2}),
    "data parallel 2": (2, {}),
    "optimizer 2": (2, {"optimizer": 2}),
}
"""Rank count and `layout` field, by configuration name."""
PEAK = "peak per rank above an idle rank, MB"


def measure_peaks(execution: str, blocks: int, ranks: int, layout: dict[str, int]) -> tuple[float, float]:
    """Return the peak memory of a new job and of one that restores its checkpoint, in MB."""
    spec: Json = {"name": "wide", "program": "program:build", "shards": 2, "shard_batch": 8, "execution": execution}
    spec |= {"params": {"blocks": blocks}, "layout": layout, "checkpoint": {"every_steps": STEPS}}
    with tempfile.TemporaryDirectory() as folder:
        first = watch_peak(LocalRun(spec | {"steps": STEPS}, CODE, ranks, Path(folder), SERVERS))
        below = max(entry.number for entry in read_lineage(FolderStorage(Path(folder, "storage")), "local")) + 1
        run = LocalRun(spec | {"steps": STEPS + 2}, CODE, ranks, Path(folder), SERVERS)
        run.below = below
        second = watch_peak(run)
    if any(rank.report.restored is None or rank.report.restored.step != STEPS for rank in run.ranks):
        raise RuntimeError(f"the second run did not restore step {STEPS}")
    return first / MB, second / MB


def measure_mode(report: Report, execution: str) -> dict[str, float]:
    """Add a row for each layout, and return the peaks above an idle rank, in MB."""
    idle = max(measure_peaks(execution, 0, 1, {}))
    found = {}
    for name, (ranks, layout) in LAYOUTS.items():
        peaks = [peak - idle for peak in measure_peaks(execution, BLOCKS, ranks, layout)]
        found[name] = max(peaks)
        report.row(f"{name}, {execution} mode", found[name], *peaks)
    report.figures[f"idle rank, {execution} mode"] = idle
    return found


def main() -> int:
    """Run the benchmark and report its goals."""
    chosen = options(__doc__)
    report = Report("memory", ("layout", PEAK, "new job, MB", "restored job, MB"))
    found = measure_mode(report, "blocks")
    measure_mode(report, "graph")
    share = found["tensor 2, stages 2"] / found["one rank"]
    report.goal("tensor 2, stages 2: at most 0.35 × single-rank memory", share, share <= 0.35)
    saved = (found["data parallel 2"] - found["optimizer 2"]) / MOMENTS_MB
    report.goal("ZeRO-1 on 2 ranks: saves at least 0.4 × the optimizer state size", saved, saved >= 0.4)
    report_sharding(report, chosen.full)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
