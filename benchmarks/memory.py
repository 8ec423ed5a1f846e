"""Peak memory per rank under tensor parallelism, pipeline parallelism and optimizer state sharding (ZeRO-1).

The weights and Adam's two moments total 400 MB. The estimate assumes four copies of this state during a checkpoint
(live, MindSpore's pool, snapshot and serialized file), plus four gradient buffers per weight.

Restoring a checkpoint is not measured.
"""

import sys
import tempfile
import threading
from pathlib import Path
from typing import Any

import psutil

from benchmarks.report import Report, options
from service.settings import ROOT
from workers.local import run_local

CODE = ROOT / "benchmarks" / "programs" / "wide"
BLOCKS = 8
MB = 1 << 20
WEIGHTS = BLOCKS * 4 * 1024 * 1024 * 4 / MB
"""Size of the weights, in MB."""
STATES, GRADIENTS, COPIES = 2, 4, 4
"""Adam moments per weight, gradient buffers per weight, and copies of the state."""
LAYOUTS: dict[str, dict[str, int]] = {
    "one rank": {}, "tensor 2, stages 2": {"tensor": 2, "stages": 2}, "optimizer 2": {"optimizer": 2},
}  # fmt: skip


class Peaks(threading.Thread):
    """Monitor of the peak resident memory (VmHWM) of child processes."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.most: dict[int, float] = {}
        self.is_over = threading.Event()

    def run(self) -> None:
        """Sample every 20 ms."""
        me = psutil.Process()
        while not self.is_over.wait(0.02):
            for child in me.children(recursive=True):
                try:
                    lines = Path(f"/proc/{child.pid}/status").read_text().splitlines()
                except OSError:
                    continue
                found = next((int(line.split()[1]) / 1024 for line in lines if line.startswith("VmHWM")), 0.0)
                self.most[child.pid] = max(found, self.most.get(child.pid, 0.0))


def peak(blocks: int, layout: dict[str, int]) -> float:
    """Return the highest peak memory of any rank, in MB."""
    ranks = layout.get("tensor", 1) * layout.get("stages", 1) * layout.get("optimizer", 1)
    spec: dict[str, Any] = {"name": "wide", "program": "program:build", "shards": 2, "shard_batch": 8, "steps": 3,
                            "params": {"blocks": blocks}, "layout": layout}  # fmt: skip
    watch = Peaks()
    watch.start()
    with tempfile.TemporaryDirectory() as folder:
        run_local(spec, CODE, ranks, Path(folder))
    watch.is_over.set()
    watch.join()
    return max(watch.most.values())


def formula(layout: dict[str, int]) -> float:
    """Estimate a rank's memory above that of a bare process, in MB."""
    share = WEIGHTS / layout.get("tensor", 1) / layout.get("stages", 1)
    return share * (COPIES * (1 + STATES / layout.get("optimizer", 1)) + GRADIENTS)


def main() -> int:
    """Run the benchmark and report its goals."""
    chosen = options(__doc__)
    report = Report("memory", ("layout", "peak per rank above an idle rank, MB", "estimate, MB"))
    bare = peak(0, {})
    found = {name: peak(BLOCKS, layout) - bare for name, layout in LAYOUTS.items()}
    for name, megabytes in found.items():
        report.row(name, megabytes, formula(LAYOUTS[name]))
    report.figures = found | {"bare": bare}
    whole = found["one rank"]
    share = found["tensor 2, stages 2"] / whole
    report.goal("tensor 2, stages 2: at most 0.35 × single-rank memory", share, share <= 0.35)
    saved = (whole - found["optimizer 2"]) / (STATES * WEIGHTS)
    report.goal("ZeRO-1 on 2 ranks: saves at least 0.4 × the optimizer state size", saved, saved >= 0.4)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
