"""Step time of blocks and eager mode on a small GPT, compared with PyTorch and plain MindSpore.

The model and batches are those of `layouts`: four blocks of width 256, and eight micro-batches of 8 × 128 tokens per
step. All use one rank with one thread. They alternate for three runs, or five with `--full`, and each run counts with
its median step time. Plain MindSpore runs the same kernels as one graph, which shows what the executor adds.
`layouts` measures graph mode. PyTorch runs with MKL's vendor check overridden.
"""

import os
import subprocess
import sys
from functools import partial

from benchmarks.layouts import GPT, PEERS, SPEC, ours, peers
from benchmarks.peers.torch_run import python
from benchmarks.repeats import alternate, count_rounds
from benchmarks.report import Report, format_runs, median, options
from workers.common.wire.forks import FIXED

MAX_RATIO = 1.2


def measure_plain_mindspore() -> float:
    """Return the step time of the same model without Muster's executor, in seconds."""
    command = [sys.executable, "-m", "benchmarks.peers.mindspore_gpt_step", f"--count={SPEC['shards']}"]
    return float(subprocess.check_output(command, env=os.environ | FIXED | {"GLOG_v": "3"}).split()[-1])


def main() -> int:
    """Run the benchmark and report its goal."""
    chosen = options(__doc__)
    python()
    report = Report("blocks", ("framework", "ms per micro-batch", "× PyTorch"))
    sides = {
        "Muster, blocks mode": partial(ours, GPT, {}, execution="blocks"),
        "Muster, eager mode": partial(ours, GPT, {}, execution="eager"),
        "PyTorch": partial(peers, *PEERS["one rank"]),
        "plain MindSpore": measure_plain_mindspore,
    }
    steps = alternate(sides, count_rounds(chosen.full))
    runs = {name: [1000 * seconds / SPEC["shards"] for seconds in each] for name, each in steps.items()}
    for name, each in runs.items():
        report.row(name, format_runs(each), median(each) / median(runs["PyTorch"]))
    blocks = runs["Muster, blocks mode"]
    report.compare("GPT micro-batch, one rank, blocks mode", "ms", blocks, {"PyTorch": runs["PyTorch"]})
    report.figures["eager / blocks"] = median(runs["Muster, eager mode"]) / median(blocks)
    ratio = median(blocks) / median(runs["PyTorch"])
    report.goal(f"step time at most {MAX_RATIO} × PyTorch's", ratio, ratio <= MAX_RATIO)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
