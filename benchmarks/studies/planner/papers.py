"""Comparison of the planner's step time and memory predictions with published accelerator measurements.

The data and its sources are in public/papers.json. No efficiency coefficient is fitted to it, but the form of the cost
model was selected from about ten candidates with these tables in view.
"""

import json
from pathlib import Path
from typing import Any

from service.planning.accelerators import ClusterSpec, step_seconds
from service.planning.parallel_config import (
    SIZES,
    STATE,
    ParallelConfig,
    StageAssignment,
    activation_bytes,
    count_in_flight,
    count_parameters,
    memory,
)
from service.planning.transformer import Transformer

PUBLIC = Path(__file__).parent / "public"
WORDS = 51200
"""Vocabulary size of all the published models."""
GIB = 1 << 30
ZERO_BUBBLE = {"zb1p": 1 / 3, "zb2p": 0.0}
"""Pipeline bubble of the zero-bubble schedules relative to 1F1B, according to their authors. Muster lacks them."""
Factors = dict[str, list[float]]
"""Ratios of predicted to published values, by table."""


def rows(table: str) -> list[dict[str, Any]]:
    """Read one of the papers' tables."""
    told = json.loads((PUBLIC / "papers.json").read_text(encoding="utf-8"))[table]
    return [dict(zip(told["columns"], row, strict=True)) for row in told["rows"]]


def steps(cluster: ClusterSpec) -> Factors:
    """Compare predicted and published step times."""
    found = {
        f"Megatron-LM, 1.7 to 1008B parameters, {name}": [_megatron(row, most, cluster) for row in rows("megatron")]
        for name, most in (("assuming 1F1B", 1), ("assuming interleaving", 128))
    }
    for recompute in ("full", "selective"):
        found[f"22 to 1008B parameters, recomputation {recompute}"] = [
            step_seconds(*recomputed(row, recompute), cluster) / row[recompute] for row in rows("recomputation")
        ]
    for name in ("1f1b", "interleaved", *ZERO_BUBBLE):
        found[f"schedules: {name}"] = [_scheduled(row, name, cluster) for row in rows("schedules")]
    return found


def _megatron(row: dict[str, Any], most: int, cluster: ClusterSpec) -> float:
    """Return predicted / published step time. Micro-batch size and virtual stages are unpublished: use the fastest."""
    layers = row["layers"]
    hidden = row["hidden"]
    batch = row["batch"]
    stages = row["stages"]
    model = Transformer(layers, hidden, row["heads"], WORDS, 2048)
    copies = row["devices"] // row["tensor"] // stages
    work = 96 * batch * 2048 * layers * hidden**2 * (1 + 2048 / 6 / hidden + WORDS / 16 / layers / hidden)
    candidates = [ParallelConfig(row["tensor"], stages, copies, size, batch // copies // size) for size in SIZES]
    each = layers // stages if stages > 1 else 1
    assignments = [
        StageAssignment.even(model, stages, "full", runs) for runs in range(1, min(most, each) + 1) if each % runs == 0
    ]
    seconds = min(
        step_seconds(model, of, assignment, cluster)
        for of in candidates
        for assignment in assignments
        if of.micro_batch_count * copies * of.samples == batch
    )
    return float(seconds * row["devices"] * row["teraflops"] * 1e12 / work)


def recomputed(row: dict[str, Any], recompute: Any) -> tuple[Transformer, ParallelConfig, StageAssignment]:
    """Return a row's configuration. The authors enabled sequence parallelism only with selective recomputation."""
    model = Transformer(row["layers"], row["hidden"], row["heads"], WORDS, 2048)
    micro_batch_count = row["batch"] // row["samples"]
    parallel = ParallelConfig(
        row["tensor"], row["stages"], 1, row["samples"], micro_batch_count, recompute == "selective"
    )
    return model, parallel, StageAssignment.even(model, row["stages"], recompute, row["runs"])


def _piped(
    row: dict[str, Any], micro_batch_count: int, runs: int
) -> tuple[Transformer, ParallelConfig, StageAssignment]:
    model = Transformer(row["layers"], row["hidden"], row["heads"], WORDS, 1024)
    stages = row["stages"]
    each = (row["layers"] + 2) // row["stages"]
    layers = (each - 1, *(each,) * (stages - 2), each - 1)
    return (
        model,
        ParallelConfig(1, stages, 1, row["samples"], micro_batch_count),
        StageAssignment(layers, ("none",) * stages, runs),
    )


def _scheduled(row: dict[str, Any], name: str, cluster: ClusterSpec) -> float:
    samples = row["samples"]
    micro_batch_count = row["shards"]
    stages = row["stages"]
    seconds = step_seconds(*_piped(row, micro_batch_count, row["runs"] if name == "interleaved" else 1), cluster)
    if name in ZERO_BUBBLE:
        slot = seconds - step_seconds(*_piped(row, micro_batch_count - 1, 1), cluster)
        seconds -= (1 - ZERO_BUBBLE[name]) * (stages - 1) * slot
    return float(seconds * stages * row[name] / samples / micro_batch_count)


def peaks() -> Factors:
    """Compare predicted device memory with measured peaks and with the Megatron-LM authors' calculations."""
    measured = [memory(*_piped(row, 4 * row["stages"], row["runs"])) / row["gigabytes"] / 1e9 for row in rows("peaks")]
    computed = list[float]()
    for row in rows("recomputation"):
        for recompute in ("none", "selective"):
            model, of, assignment = recomputed(row, recompute)
            bytes_kept = (
                count_in_flight(of, 0, assignment.runs) * assignment.layers[0] * activation_bytes(model, of, recompute)
            )
            computed.append(bytes_kept / GIB / row[f"kept_{recompute}"])
        weights = count_parameters(model, of, 0, assignment.layers[0]) - model.table / of.tensor
        computed.append(STATE * weights / GIB / row["state"])
    return {"memory, measured peaks": measured, "memory, computed by the authors": computed}
