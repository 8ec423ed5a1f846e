"""Effect of bf16 gradient compression on held-out loss, and the time spent rounding.

Losses are averaged over seeds, because the variation between seeds exceeds the effect of compression.
"""

import sys
import tempfile
import time
from pathlib import Path

import numpy as np

from benchmarks.report import Report, median, options
from tests.fork_servers import SERVERS
from workers.jobfolder.jobfile import read_spec
from workers.local import run_local
from workers.numerics.rounding import round_to_bf16

EXAMPLES = Path(__file__).parent.parent / "examples"
SEEDS = {"digits": 4, "topics_gpt": 1}
"""Number of seeds per example; tripled by --full."""


def held_out(name: str, seed: int, gradients: str) -> float:
    """Train an example and return its final held-out loss."""
    fields = read_spec(EXAMPLES / name)[0] | {"seed": seed, "compress": {"gradients": gradients}}
    with tempfile.TemporaryDirectory(prefix="muster-compress-") as folder:
        return run_local(fields, EXAMPLES / name, 1, Path(folder), servers=SERVERS).result.evaluation["eval_loss"]


def rounding_ms(size: int) -> float:
    """Return the time to round `size` gradient values, in milliseconds."""
    values, times = np.ones(size, np.float32), []
    for _ in range(9):
        began = time.perf_counter()
        round_to_bf16(values)
        times.append(time.perf_counter() - began)
    return 1000 * median(times)


def main() -> int:
    """Compare the losses with each seed, and their means."""
    chosen = options(__doc__)
    report = Report("compress", ("example", "seed", "held-out loss, fp32", "bf16"))
    for name, seeds in SEEDS.items():
        pairs = []
        for seed in range(3 * seeds if chosen.full else seeds):
            pairs.append([held_out(name, seed, gradients) for gradients in ("fp32", "bf16")])
            report.row(name, seed, *pairs[-1])
        whole, rounded = np.mean(pairs, axis=0)
        report.row(name, "mean", float(whole), float(rounded))
        report.goal(
            f"{name}: bf16 / fp32 loss within 1 %", float(rounded / whole), bool(abs(rounded / whole - 1) <= 0.01)
        )
    report.figures["rounding 4 million gradients, ms"] = rounding_ms(4_000_000)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
