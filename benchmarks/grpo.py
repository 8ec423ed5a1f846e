"""Reinforcement learning with GRPO, and on-policy distillation, compared with TRL.

Hashes, gradients, faulty rewards and the emulator use tiny random models. The kills hit one of two replicas at seeded
times, and the restart changes the layout. TRL's trainer gets the same fixed completions for the gradients.

Learning, time and memory use SmolLM2-135M-Instruct with LoRA on all projections, in fp32, and the prompts of
`examples/grpo`. The reward is a completion's distance from 20 characters. The example's own reward has two optima, and
three seeds mostly measure which one a run finds: with it, Muster's gain was 0.61 × TRL's in 10 steps, and 0.74 × in 5.
Each framework runs in one process with one thread, and measures its own held-out reward on 8 completions of each of 8
prompts. A timed step has 16 completions of up to 64 tokens, which are generated together, in micro-batches of 8. Both
frameworks run without and with recomputation (TRL's `gradient_checkpointing`). Muster's memory includes the process of
the reward functions.
"""

import sys
from collections.abc import Callable

from benchmarks.finetuning.workload import create_model_parser, prepare_workload
from benchmarks.report import Report
from benchmarks.rollouts.distillation import check_distillation
from benchmarks.rollouts.emulator import check_faults, check_layouts, check_passes
from benchmarks.rollouts.flaky import check_flaky_rewards
from benchmarks.rollouts.frequencies import check_frequencies
from benchmarks.rollouts.gradients import check_gradients
from benchmarks.rollouts.hashes import check_hashes
from benchmarks.rollouts.learning import compare_learning, compare_speed
from benchmarks.rollouts.mismatch import check_mismatch

CHECKS: dict[str, Callable[[Report], None]] = {
    "hashes": check_hashes,
    "gradients": check_gradients,
    "frequencies": check_frequencies,
    "mismatch": check_mismatch,
    "flaky": check_flaky_rewards,
    "distillation": check_distillation,
    "launches": check_passes,
    "emulator-layouts": check_layouts,
    "emulator-faults": check_faults,
}
COMPARISONS = {"learning": compare_learning, "speed": compare_speed}
"""The sections that take the published model."""


def main() -> int:
    """Run the selected sections."""
    parser = create_model_parser(__doc__)
    parser.add_argument("--only", choices=[*CHECKS, *COMPARISONS], nargs="+", help="run only these sections")
    options = parser.parse_args()
    report = Report("grpo", ("measurement", "Muster", "TRL", "ratio"))
    for section in options.only or [*CHECKS, *COMPARISONS]:
        if section in CHECKS:
            CHECKS[section](report)
            continue
        with prepare_workload(options) as workload:
            COMPARISONS[section](report, workload.model)
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
