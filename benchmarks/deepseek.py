"""DeepSeek and GLM: gradients and exports compared with transformers, hashes across layouts, and expert balance.

**Gradients.** Each family trains 20 drawn configurations for two steps (`tests/numerics/finetune/draws.py`), in fp32.
A draw selects the sizes, options, layout and file format, and supervised fine-tuning, DPO or pretraining. transformers
computes each step on the job's own weights; multi-token prediction uses its `MtpLayer` and the paper's loss. A
tensor's error is relative to its norm plus a thousandth of the norm of all gradients. The updates include the routers'
bias, whose reference counts the choices of transformers' routers. TeleChat3's reference is transformers' Llama with the
YaRN coefficient of its makers' port (`tests/numerics/finetune/missing_families.py`). Draw 10 has a hidden size of 4,
which amplifies rounding: its two worst tensors are 8e-5 from a float64 result in transformers, and 5e-5 in Muster.

**Hashes.** A tiny DeepSeek pretrains with multi-token prediction. Tensor parallelism divides its heads and its experts.
The disturbed run changes from tensor to pipeline to data parallelism, and then loses a rank.

**Balance.** As in the `experts` section of the `pretrain` benchmark, but with a three-layer DeepSeek of width 64 that
chooses 2 of 16 experts from 2 of 4 groups, without an auxiliary loss. A second job has a frozen bias.
"""

import itertools
import math
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.pretraining.experts import MAX_IDLE_FRACTION, STEPS, find_idle_fraction, pretrain_and_route
from benchmarks.report import Json, Report, create_parser
from tests.numerics.finetune.deepseek import describe_job
from tests.numerics.finetune.draws import ARCHITECTURES, make_draw, select_family
from tests.numerics.recipe_runs import measure_errors, start_reference, train_with_disruptions
from tests.numerics.runs import train
from workers.recipes.finetune import FOLDER

FAMILIES = list(ARCHITECTURES)[list(ARCHITECTURES).index("deepseek_v3") :]
DRAWS = 20
TOLERANCE = 1e-4
KINDS = {"gradient of": "gradient", "update of": "update", "logits of": "logit of an export"}
KINDS |= {"exported": "exported MTP weight"}
LAYOUTS: dict[str, tuple[int, Json]] = {
    "one rank": (1, {}),
    "three replicas with audits": (3, {"audit": 0.25}),
    "tensor, expert and pipeline parallelism": (4, {"layout": {"tensor": 2, "stages": 2}}),
    "ZeRO-3 with recomputation": (2, {"layout": {"weights": 2}, "recompute": "all"}),
}
CONFIG: Json = {"model_type": "deepseek_v3", "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 3}
CONFIG |= {"num_attention_heads": 1, "q_lora_rank": None, "kv_lora_rank": 16, "tie_word_embeddings": True}
CONFIG |= {"qk_rope_head_dim": 16, "qk_nope_head_dim": 16, "v_head_dim": 32, "first_k_dense_replace": 1}
CONFIG |= {"n_routed_experts": 16, "num_experts_per_tok": 2, "n_group": 4, "topk_group": 2, "moe_intermediate_size": 32}


def check_gradients(report: Report, families: Sequence[str]) -> None:
    """Report each family's largest errors, without an allowance for rounding."""
    with start_reference() as reference:
        for family in families:
            errors = []
            seeds = (seed for seed in itertools.count() if select_family(seed) == family)
            for draw in map(make_draw, itertools.islice(seeds, DRAWS)):
                with TemporaryDirectory(prefix="muster-deepseek-") as folder:
                    found = measure_errors(reference, draw, Path(folder), math.inf)
                errors += [(error, name, draw.seed) for name, error in found.items()]
            for prefix, kind in KINDS.items():
                if not (selected := [each for each in errors if prefix in each[1]]):
                    continue
                worst, name, seed = max(selected)
                report.row(f"{family}: {name}, draw {seed}", f"{worst:.1e}")
                goal = f"{family}: in {DRAWS} draws, every {kind} is within {TOLERANCE:g} of transformers'"
                report.goal(goal, f"{worst:.1e}", worst <= TOLERANCE)


def check_hashes(report: Report) -> None:
    """Compare the weights, which include the bias."""
    with TemporaryDirectory(prefix="muster-deepseek-") as name:
        folder = Path(name)
        job = describe_job(folder)
        hashes = {
            label: train(FOLDER, ranks, folder / str(number), **job, **changes).result.weights_sha256
            for number, (label, (ranks, changes)) in enumerate(LAYOUTS.items())
        }
        hashes["two layout changes and a kill"] = train_with_disruptions(folder / "disrupted", job)
    for label, digest in hashes.items():
        report.row(f"weights, {label}", digest[:12])
    count = len(set(hashes.values()))
    report.goal("one hash in all layouts and with a kill, while the bias changes", count, count == 1)


def check_balance(report: Report) -> None:
    """Pretrain on real text with the default update of the bias, and without any."""
    runs = pretrain_and_route(CONFIG, [], ["--bias-update-rate", "0"])
    for label, run in zip(("updated bias", "frozen bias"), runs, strict=True):
        report.row(f"{label}: validation loss", f"{run.losses[0]:.2f} → {run.losses[-1]:.2f}")
        report.row(
            f"{label}: experts' tokens, relative to an even share", f"{run.shares.min():.2f}–{run.shares.max():.2f}"
        )
        report.row(f"{label}: idle experts in the worst layer", f"{find_idle_fraction(run):.0%}")
    idle = find_idle_fraction(runs[0])
    report.goal(f"at most 10 % idle experts in any layer after {STEPS} steps", f"{idle:.0%}", idle <= MAX_IDLE_FRACTION)


def main() -> int:
    """Run the selected sections. That of a family compares its gradients."""
    sections = [*FAMILIES, "hashes", "balance"]
    parser = create_parser(__doc__)
    parser.add_argument("--only", choices=sections, nargs="+", default=sections, help="run only these sections")
    options = parser.parse_args()
    report = Report("deepseek", ("measurement", "Muster"))
    if families := [name for name in FAMILIES if name in options.only]:
        check_gradients(report, families)
    if "hashes" in options.only:
        check_hashes(report)
    if "balance" in options.only:
        check_balance(report)
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
