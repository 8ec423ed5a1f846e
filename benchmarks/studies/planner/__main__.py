"""Accuracy of `muster plan --device A100` against published step times and memory use.

[vTrain](https://github.com/VIA-Research/vTrain) (f8dda84, MIT license) provides the measurements on one node of eight
A100s and on 8 to 64 nodes; the latter are also shown by model. The other rows come from papers on
[Megatron-LM](https://arxiv.org/abs/2104.04473), [recomputation](https://arxiv.org/abs/2205.05198) and [pipeline
schedules](https://arxiv.org/abs/2401.10241). Muster does not offer the zero-bubble schedules `zb1p` and `zb2p`.
Per-layout fits are in-sample, and indicate the best rank correlation that a smooth cost model can reach.

The coefficients are fitted to the single-node data only, but the formula was selected from about ten with all rows in
view. Expect larger errors elsewhere. All data is from A100s without FlashAttention. Estimates for the H100, H200 and
910B are optimistic, especially with `--flash`; use them only to compare layouts.
"""

import argparse
import time
from collections.abc import Sequence
from dataclasses import asdict
from statistics import median

import numpy as np
from scipy.optimize import nnls
from scipy.stats import spearmanr

from benchmarks.studies.output import print_header, print_row
from benchmarks.studies.planner.papers import peaks, steps
from benchmarks.studies.planner.vtrain import GPT3, Measured, errors, fitted, on_a100, read
from service.planning.accelerators import Efficiency
from service.planning.devices import devices
from service.planning.parallel_config import ParallelConfig, StageAssignment, enumerate_configs, memory
from service.planning.plan import REACHED, SEARCHES, USABLE_MEMORY_SHARE, plans, stages_of
from service.planning.transformer import Transformer

FEW = 20
"""Subsets with no more rows than this are too small for a rank correlation."""
LARGE = 1024, 2048
"""Device count and global batch size of the timed search."""


def of_own_curves(rows: Sequence[Measured]) -> float:
    """Return the rank correlation of per-layout linear fits of micro-batch time to micro-batch size.

    The fits are in-sample, so the result indicates the best that a smooth cost model can reach.
    """
    layouts = [(of.tensor, of.stages) for _, of, _ in rows]
    times = np.array([seconds for _, _, seconds in rows])
    slots = np.array([[of.micro_batch_count + of.stages - 1] for _, of, _ in rows]) / times[:, None]
    micro_batch_terms = np.hstack([slots, slots * np.array([[of.samples] for _, of, _ in rows])])
    guessed = np.empty(len(rows))
    for layout in set(layouts):
        mine = [each == layout for each in layouts]
        guessed[mine] = micro_batch_terms[mine] @ nnls(micro_batch_terms[mine], np.ones(sum(mine)))[0] * times[mine]
    return float(spearmanr(guessed, times)[0])


def model_rows(rows: Sequence[Measured], reached: Efficiency) -> None:
    """Report how well the planner ranks one model's parallelism configurations."""
    model = rows[0][0]
    name = f"{model.layers * model.products / 1e9:.3g}B parameters"
    _show_ranking(name, rows, reached)
    apart = [row for row in rows if row[1].tensor in (1, 8)]
    if len(apart) > FEW:
        _show_ranking("… with tensor-parallel degree 1 or 8", apart, reached)


def _show_ranking(name: str, rows: Sequence[Measured], reached: Efficiency) -> None:
    """Print the rank correlation, and the slowdown of the selected configuration over the best, in percent."""
    off = errors(rows, reached)
    times = [seconds for _, _, seconds in rows]
    guessed = [factor * seconds for factor, seconds in zip(off, times, strict=True)]
    order = float(spearmanr(guessed, times)[0])
    slower = 100 * (times[int(np.argmin(guessed))] / min(times) - 1)
    show(name, off, order, of_own_curves(rows), slower)


def show(name: str, factors: Sequence[float], *more: object) -> None:
    """Print the errors of these ratios of predicted to measured values."""
    off = [100 * abs(factor - 1) for factor in factors]
    print_row(name, len(off), float(np.mean(off)), median(off), *(more or "---"))


def _is_refused(model: Transformer, of: ParallelConfig, _: float) -> bool:
    return (
        memory(model, of, StageAssignment.even(model, of.stages, "full"))
        > USABLE_MEMORY_SHARE * devices()["A100"].memory
    )


def searches() -> None:
    """Report the step time penalty of the heuristic searches."""
    cluster = on_a100()
    found = [stages_of(GPT3, parallel, cluster) for parallel in enumerate_configs(GPT3, *LARGE)]
    best = [(stages, stages.step(deal)) for stages in found if (deal := SEARCHES["dynamic"](stages))]
    for name in ("greedy", "genetic"):
        dealt = [(stages.step(deal), least) for stages, least in best if (deal := SEARCHES[name](stages))]
        show(f"{name} search, relative to the optimum", [seconds / least for seconds, least in dealt])


def main() -> None:
    """Fit the cost model, and evaluate it."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    one = read("single")
    many = read("multi")
    reached = fitted(one)
    print_header("Coefficient", "Fitted", "In muster plan")
    for name, value in asdict(reached).items():
        print_row(name, value, getattr(REACHED, name))

    ranking = "Rank correlation", "Of per-layout fits", "Selected layout's slowdown, %"
    print_header("Data", "Points", "Mean error, %", "Median error, %", *ranking)
    show("one node", errors(one, reached))
    show("8 to 64 nodes", errors(many, reached))
    for model in dict.fromkeys(model for model, _, _ in many):
        model_rows([row for row in many if row[0] == model], reached)
    for name, factors in (steps(on_a100(reached)) | peaks()).items():
        show(name, factors)
    searches()

    print_header("Measurement", "Result")
    print_row("layouts that ran, but are predicted not to fit", sum(_is_refused(*row) for row in many))
    began = time.process_time()
    plans(GPT3, on_a100(), *LARGE)
    print_row("planning for 1,024 devices and 96 layers, CPU seconds", time.process_time() - began)


if __name__ == "__main__":
    main()
