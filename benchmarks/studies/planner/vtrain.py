"""vTrain's measured step times, and the fit of the planner's efficiency coefficients to them."""

import csv
from collections.abc import Sequence

import numpy as np
from scipy.optimize import least_squares

from benchmarks.studies.planner.papers import PUBLIC, WORDS
from service.planning.accelerators import ClusterSpec, Efficiency, step_seconds
from service.planning.devices import devices
from service.planning.parallel_config import ParallelConfig, StageAssignment
from service.planning.plan import REACHED
from service.planning.transformer import Transformer

NETWORK = 100e9
"""Network bandwidth per node, in bytes per second (800 Gbit/s)."""
GPT3 = Transformer(layers=96, hidden=12288, heads=96, words=WORDS, length=2048)
Measured = tuple[Transformer, ParallelConfig, float]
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
    parallel = ParallelConfig(tensor, stages, copies, samples, int(row["global batch"]) // copies // samples)
    return Transformer(layers, hidden, heads, WORDS, length), parallel, float(row["iteration time (ms)"]) / 1000


def errors(rows: Sequence[Measured], reached: Efficiency) -> list[float]:
    """Return the ratio of predicted to measured step time for each row."""
    cluster = on_a100(reached)
    return [
        step_seconds(model, parallel, StageAssignment.even(model, parallel.stages, "full"), cluster) / seconds
        for model, parallel, seconds in rows
    ]


def fitted(rows: Sequence[Measured]) -> Efficiency:
    """Fit the efficiency coefficients, with a loss that is robust to outliers."""
    first = np.log([2e6, 0.6, 0.003, 0.03])
    found = least_squares(lambda x: np.log(errors(rows, Efficiency(*np.exp(x)))), first, loss="soft_l1", f_scale=0.05)
    return Efficiency(*(float(value) for value in np.exp(found.x)))
