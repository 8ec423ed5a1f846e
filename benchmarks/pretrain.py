"""Pretraining: token files, a corpus of 10^12 tokens, mixtures, tokenization, branches and a complete small run.

**Formats.** megatron-core writes three pairs of files in each of its token types. Muster's samples must have the tokens
that its reader returns, and name their documents.

**Mixing.** Shares are counted in every window of 20,000 positions, at 0 and at 10^12, for five sets of weights, and
across 200 random changes of phase. A byte-level language model in NumPy trains for one epoch on prose, code and Chinese
that are sorted by topic. Its held-out loss is compared with that of NumPy's full shuffle, over eight seeds.

**Branches.** A two-layer Qwen3 and four branches, one of them a branch of a branch, have their data and checkpoints on
moto's S3 server. Each has an outage, two layout changes, two kills and a rescale. Each reference is one undisturbed
rank on local files, with a spec that the benchmark writes out.

**End to end.** `muster pretrain` trains a two-layer Qwen3 of width 128 from scratch with its default options, on real
text and a BPE tokenizer of 4,096 tokens. transformers gets the same initial weights and tokens. It runs each document
separately, so no mask or position is Muster's. The job's first four steps also run in bf16 on the CANN emulator, which
is not hardware. `benchmarks/pretraining/texts.py` credits the texts.

**Experts.** `muster pretrain` trains a three-layer Qwen3-MoE of width 64, with 2 of 8 experts per token, for 500 steps
of four sequences of 128 tokens, with otherwise default options. `--full` takes the default batch too. transformers then
routes 100 held-out documents through the export. An expert is idle if it gets less than a tenth of an even share.

**Corpus.** A local S3 server generates 3,401 files in three sources, and counts the bytes of its responses. The first
batch has 1,024 samples of 4,096 tokens, and is read by a new process without MindSpore; its time and memory include the
interpreter. Real ranks then train a linear model. The paced rank takes 164,000 tokens per second, and counts as waiting
whenever it is in the data loader and does not run. The loader's CPU time has its own row.

**Tokenization.** The baseline is the library's fastest call, `encode_batch_fast`, on one core, with SmolLM2's tokenizer
and texts that are already in memory. A job also parses JSON, and writes and checksums its output. Its time runs from
the moment that its ranks run until its recorded success. Their startup has its own row, and is in neither ratio.

**Stability** runs only with `--only`. A 12-layer Qwen3 of width 64 trains for 120 steps of 512 tokens of prose and
code, with depth-scaled initialization, with a z-loss of 1e-4, and with neither. An option should be on by default if it
lowers the validation loss of both seeds by 0.01 at one of two learning rates, and raises their mean by less than that
at the other.
"""

import sys

from benchmarks.pretraining import (
    branches,
    corpus,
    emulator,
    end_to_end,
    experts,
    formats,
    mixing,
    stability,
    tokenization,
)
from benchmarks.report import Report, create_parser

SECTIONS = {
    "formats": formats.measure,
    "mixing": mixing.measure,
    "branches": branches.measure,
    "end-to-end": end_to_end.measure,
    "emulator": emulator.measure,
    "experts": experts.measure,
    "corpus": corpus.measure,
    "tokenization": tokenization.measure,
}
"""Only the last two are timed, so the others need no idle machine."""
EXPERIMENTS = {"stability": stability.measure}
"""They have no goal, and run only if `--only` names them."""


def main() -> int:
    """Run the selected sections."""
    parser = create_parser(__doc__)
    parser.add_argument("--only", choices=SECTIONS | EXPERIMENTS, nargs="+", help="run only these sections")
    options = parser.parse_args()
    report = Report("pretrain", ("measurement", "Muster", "reference", "ratio"))
    for section in options.only or SECTIONS:
        (SECTIONS | EXPERIMENTS)[section](report)
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
