"""Peak memory per rank under tensor parallelism, pipeline parallelism and optimizer state sharding (ZeRO-1).

The weights and Adam's two moments total 400 MB. Checkpoints stream, so graph mode peaks in the startup probe: the
estimate assumes two copies of this state, four of the gradients, and stages of equal size.

Restoring a checkpoint is not measured.
"""

import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path
from typing import Any

from benchmarks.report import Report, options
from service.settings import ROOT
from workers.common.wire.forks import GROUP_FILE
from workers.host.forking import ForkServers
from workers.local import run_local
from workers.memory.system import read_counters

CODE = ROOT / "benchmarks" / "programs" / "wide"
BLOCKS = 8
MB = 1 << 20
WEIGHTS = BLOCKS * 4 * 1024 * 1024 * 4 / MB
"""Size of the weights, in MB."""
STATES, GRADIENTS, COPIES = 2, 4, 2
"""Adam moments per weight, gradient buffers per weight, and copies of the state."""
LAYOUTS: dict[str, dict[str, int]] = {
    "one rank": {}, "tensor 2, stages 2": {"tensor": 2, "stages": 2}, "optimizer 2": {"optimizer": 2},
}  # fmt: skip


def measure_peaks(spec: dict[str, Any], code: Path, ranks: int, servers: ForkServers | None = None) -> list[int]:
    """Train locally, and return each rank's peak RSS in bytes. Ranks are not descendants of this process."""
    peaks = [0] * ranks
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(1) as pool:
        run = pool.submit(run_local, spec, code, ranks, Path(folder), servers=servers)
        while wait([run], 0.02).not_done:
            for rank in range(ranks):
                with suppress(FileNotFoundError, ProcessLookupError):  # it has not started, or has exited
                    pid = Path(folder, f"rank-{rank}", GROUP_FILE).read_text()
                    peaks[rank] = read_counters(Path(f"/proc/{pid}/status")).get("VmHWM", peaks[rank])
        run.result()
    if not all(peaks):
        raise RuntimeError("a rank was never observed")
    return peaks


def peak(blocks: int, layout: dict[str, int]) -> float:
    """Return the highest peak memory of any rank, in MB."""
    ranks = layout.get("tensor", 1) * layout.get("stages", 1) * layout.get("optimizer", 1)
    spec: dict[str, Any] = {"name": "wide", "program": "program:build", "shards": 2, "shard_batch": 8, "steps": 3,
                            "params": {"blocks": blocks}, "layout": layout}  # fmt: skip
    return max(measure_peaks(spec, CODE, ranks)) / MB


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
