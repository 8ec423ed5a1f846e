"""Fine-tuning from a model id and a data file to an exported model, compared with transformers and peft.

The commands are the README's: SmolLM2-135M-Instruct, already downloaded, with LoRA on the shipped chats and two cores.
Losses are compared on the same chats, with warmup, cosine decay, weight decay and clipping, and with the same initial
adapter. The Qwen models are small and random. Peak RSS is that of one rank with 112 tokens per micro-batch; it
covers startup, training, evaluation and a checkpoint for Muster, and startup and training for peft.

AutoTokenizer replaces the pre-tokenizer in SmolLM2's `tokenizer.json`. With that put back, all chats must match.

Generation is greedy, for 128 tokens after a warm-up, and its time includes the prompt. Muster computes in fp32, with
NumPy's OpenBLAS; the baseline is transformers' `generate` in the faster of fp32 and bf16. PyTorch runs with MKL's
vendor check overridden.

Exports are loaded for the small random models of the tests. DPO runs on the shipped pairs with a learning rate of 4e-4.
"""

import os
import sys
from pathlib import Path

from benchmarks.finetuning.classifiers import compare_classifiers
from benchmarks.finetuning.exports import compare_exports
from benchmarks.finetuning.generation import compare_generation
from benchmarks.finetuning.parity import compare_parity
from benchmarks.finetuning.preferences import compare_preferences
from benchmarks.finetuning.quickstart import compare_quickstart
from benchmarks.finetuning.throughput import CORES
from benchmarks.finetuning.tokenization import compare_tokenization
from benchmarks.finetuning.workload import create_model_parser, prepare_workload
from benchmarks.report import Report
from benchmarks.service import running

SECTIONS = {
    "quickstart": compare_quickstart,
    "parity": compare_parity,
    "tokenization": compare_tokenization,
    "classifiers": compare_classifiers,
    "generation": compare_generation,
    "exports": compare_exports,
    "dpo": compare_preferences,
}


def main() -> int:
    """Run the selected sections."""
    parser = create_model_parser(__doc__)
    parser.add_argument("--only", choices=SECTIONS, nargs="+", help="run only these sections")
    options = parser.parse_args()
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CORES])
    columns = ("measurement", "Muster", "baseline", "ratio")
    report = Report("finetune", columns, figures={"model": Path(options.model).name})
    with prepare_workload(options) as workload, running(CORES) as service:
        for section in options.only or SECTIONS:
            SECTIONS[section](service, workload, report)
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
