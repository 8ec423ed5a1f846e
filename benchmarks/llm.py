"""Fine-tuning SmolLM2-135M-Instruct, compared with transformers on PyTorch.

Both train all 30 layers in fp32 with AdamW; Muster runs its own recipe as a service job. Throughput uses 8 × 256
tokens per step. PyTorch gets the faster of threads and DDP, each with its best micro-batch size, which is selected on a
tenth of the model (with `--full`, on all of it). The other rows use one rank, one thread and 2 × 128 tokens. Muster's
peak RSS covers startup, training, save and restore; PyTorch's covers startup and training. Startup is the median of
five alternating starts, each on a new service.

The `transfer` benchmark repeats the throughput job in the copying mode that accelerators use.
"""

import os
import sys
from pathlib import Path

from benchmarks.finetuning.single_rank import compare_single_rank
from benchmarks.finetuning.startup import compare_startup
from benchmarks.finetuning.throughput import CORES, compare_throughput
from benchmarks.finetuning.workload import create_model_parser, prepare_workload
from benchmarks.report import Report

# Startup is timed last, when both frameworks are in the page cache.
SECTIONS = {"throughput": compare_throughput, "rank": compare_single_rank, "startup": compare_startup}


def main() -> int:
    """Run the selected sections."""
    parser = create_model_parser(__doc__)
    parser.add_argument("--only", choices=SECTIONS, nargs="+", help="run only these sections")
    options = parser.parse_args()
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CORES])
    report = Report("llm", ("measurement", "Muster", "baseline", "ratio"), figures={"model": Path(options.model).name})
    with prepare_workload(options) as workload:
        for section in options.only or SECTIONS:
            SECTIONS[section](workload, report)
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
