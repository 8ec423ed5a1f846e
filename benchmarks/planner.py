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

import csv
import sys
import time
from collections.abc import Sequence

import numpy as np
from scipy.optimize import least_squares, nnls
from scipy.stats import spearmanr

from benchmarks.papers import PUBLIC, WORDS, peaks, steps
from benchmarks.report import Report, median, options
from service.planning.accelerators import ClusterSpec, Efficiency, step_seconds
from service.planning.devices import devices
from service.planning.plan import REACHED, SEARCHES, USABLE_MEMORY_SHARE, plans, stages_of
from service.planning.spread import Cut, Spread, memory, spreads
from service.planning.transformer import Transformer

NETWORK = 100e9
"""Network bandwidth per node, in bytes per second (800 Gbit/s)."""
GPT3 = Transformer(layers=96, hidden=12288, heads=96, words=WORDS, length=2048)
FEW = 20
"""Subsets with no more rows than this are too small for a rank correlation."""
LARGE = 1024, 2048
"""Device count and global batch size of the search benchmark."""
Measured = tuple[Transformer, Spread, float]
"""A model, its parallelism configuration, and the measured step time in seconds."""


def on_a100(reached: Efficiency = REACHED) -> ClusterSpec:
    """Return the cluster used in the published measurements."""
    return ClusterSpec(devices()["A100"], NETWORK, reached)


def read(name: str) -> list[Measured]:
    """Read one of vTrain's tables."""
    with (PUBLIC / f"vtrain_{name}.csv").open(encoding="utf-8-sig", newline="") as file:
        return [_measured(row) for row in csv.DictReader(file)]


def _measured(row: dict[str, str]) -> Measured:
    names = "# layers", "hidden size", "attention heads", "sequence length"
    layers, hidden, heads, length = (int(row[name]) for name in names)
    tensor, copies, stages = (int(row[f"{kind} parallelism"]) for kind in ("tensor", "data", "pipeline"))
    samples = int(row["micro batch"])
    spread = Spread(tensor, stages, copies, samples, int(row["global batch"]) // copies // samples)
    return Transformer(layers, hidden, heads, WORDS, length), spread, float(row["iteration time (ms)"]) / 1000


def errors(rows: Sequence[Measured], reached: Efficiency) -> list[float]:
    """Return the ratio of predicted to measured step time for each row."""
    cluster = on_a100(reached)
    return [
        step_seconds(model, spread, Cut.even(model, spread.stages, "full"), cluster) / seconds
        for model, spread, seconds in rows
    ]


def fitted(rows: Sequence[Measured]) -> Efficiency:
    """Fit the efficiency coefficients, with a loss that is robust to outliers."""
    first = np.log([2e6, 0.6, 0.003, 0.03])
    found = least_squares(lambda x: np.log(errors(rows, Efficiency(*np.exp(x)))), first, loss="soft_l1", f_scale=0.05)
    return Efficiency(*(float(value) for value in np.exp(found.x)))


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


def model_rows(report: Report, rows: Sequence[Measured], reached: Efficiency) -> None:
    """Report how well the planner ranks one model's parallelism configurations."""
    model = rows[0][0]
    name = f"{model.layers * model.products / 1e9:.3g}B parameters"
    order, slower = _ordered(report, name, rows, reached)
    apart = [row for row in rows if row[1].tensor in (1, 8)]
    if len(apart) > FEW:
        _ordered(report, "… with tensor-parallel degree 1 or 8", apart, reached)
    report.goal(f"{name}: rank correlation at least 0.93", order, order >= 0.93)
    report.goal(f"{name}: the selected layout at most 3 % slower than the best", slower, slower <= 3)


def _ordered(report: Report, name: str, rows: Sequence[Measured], reached: Efficiency) -> tuple[float, float]:
    """Return the rank correlation, and the slowdown of the selected configuration over the best, in percent."""
    off = errors(rows, reached)
    times = [seconds for _, _, seconds in rows]
    guessed = [factor * seconds for factor, seconds in zip(off, times, strict=True)]
    order = float(spearmanr(guessed, times)[0])
    slower = 100 * (times[int(np.argmin(guessed))] / min(times) - 1)
    show(report, name, off, order, of_own_curves(rows), slower)
    report.figures[name] = {"longest beside the predicted": 1 / min(off)}
    return order, slower


def show(report: Report, name: str, factors: Sequence[float], *more: object) -> float:
    """Add a row, and return the mean error."""
    off = [100 * abs(factor - 1) for factor in factors]
    report.row(name, len(off), float(np.mean(off)), median(off), *(more or "---"))
    return float(np.mean(off))


def _is_refused(model: Transformer, of: Spread, _: float) -> bool:
    return memory(model, of, Cut.even(model, of.stages, "full")) > USABLE_MEMORY_SHARE * devices()["A100"].memory


def searches(report: Report) -> None:
    """Report the planning time, and the step time penalty of the heuristic searches."""
    cluster = on_a100()
    began = time.process_time()
    plans(GPT3, cluster, *LARGE)
    spent = time.process_time() - began
    report.goal("planning for 1,024 devices and 96 layers within 1 s of CPU time", spent, spent <= 1)
    found = [stages_of(GPT3, spread, cluster) for spread in spreads(GPT3, *LARGE)]
    best = [(stages, stages.step(deal)) for stages in found if (deal := SEARCHES["dynamic"](stages))]
    for name in ("greedy", "genetic"):
        dealt = [(stages.step(deal), least) for stages, least in best if (deal := SEARCHES[name](stages))]
        show(report, f"{name} search, relative to the optimum", [seconds / least for seconds, least in dealt])
        report.figures[name] = {"found": len(dealt), "of": len(best), "worst": max(a / b for a, b in dealt)}


def main() -> int:
    """Fit the cost model, evaluate it and report the goals."""
    chosen = options(__doc__)
    columns = (
        "data",
        "points",
        "mean error, %",
        "median error, %",
        "rank correlation",
        "of per-layout fits",
        "selected layout's slowdown, %",
    )
    report = Report("planner", columns)
    one = read("single")
    many = read("multi")
    reached = fitted(one)
    for name, rows in (("one node", one), ("8 to 64 nodes", many)):
        mean = show(report, name, errors(rows, reached))
        report.goal(f"{name}: mean error at most 8 %", mean, mean <= 8)
    for model in dict.fromkeys(model for model, _, _ in many):
        model_rows(report, [row for row in many if row[0] == model], reached)
    for limit, tables in ((8, steps(on_a100(reached))), (5, peaks())):
        for name, factors in tables.items():
            mean = show(report, name, factors)
            report.goal(f"{name}: mean error at most {limit} %", mean, mean <= limit)
    report.figures["ran, and said not to fit"] = sum(_is_refused(*row) for row in many)
    searches(report)
    names = "idle", "moved", "floor", "more"
    same = max(abs(getattr(REACHED, name) / getattr(reached, name) - 1) for name in names)
    report.goal("`muster plan` uses the coefficients fitted here, within 2 %", 100 * same, same <= 0.02)
    report.figures["reached"] = {name: getattr(reached, name) for name in reached.__slots__}
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
