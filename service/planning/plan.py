"""3D parallelism search for a transformer on accelerators.

Enumerates the few hundred combinations of tensor-, pipeline- and data-parallel degree and micro-batch size, and
searches for the best pipeline partition of each.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np

from service.planning.accelerators import (
    ClusterSpec,
    Efficiency,
    head_seconds,
    hop_seconds,
    layer_seconds,
    step_seconds,
    update_seconds,
)
from service.planning.needs import Needs
from service.planning.search import Floats, Partition, Search, Stages, dynamic, exhaustive, genetic, greedy
from service.planning.spread import RECOMPUTE, Cut, Recompute, Spread, build_stage_memory, needs, spreads
from service.planning.transformer import Transformer

REACHED: Final = Efficiency(2.83e6, 0.59, 0.00349, 0.0249)
"""Efficiency factors fitted by `python -m benchmarks.planner`."""
USABLE_MEMORY_SHARE = 0.9
"""Usable fraction of device memory. The rest is reserved for the runtime and fragmentation."""
SEARCHES: Final[Mapping[str, Search]] = {
    "dynamic": dynamic,
    "exhaustive": exhaustive,
    "greedy": greedy,
    "genetic": genetic,
}
Ways = tuple[Recompute, ...]


@dataclass(frozen=True, slots=True)
class ParallelismPlan:
    """A parallelism configuration and its predicted cost."""

    spread: Spread
    cut: Cut
    seconds: float
    """Step time."""
    needs: Needs
    """Memory breakdown of the most loaded device."""
    fits: bool


def plans(
    model: Transformer, cluster: ClusterSpec, count: int, batch: int, search: Search = dynamic, ways: Ways = RECOMPUTE
) -> list[ParallelismPlan]:
    """Return all plans for `count` devices, ordered by whether they fit in memory, then by step time."""
    candidates = [_best(model, spread, cluster, search, ways) for spread in spreads(model, count, batch)]
    return sorted(candidates, key=lambda plan: (not plan.fits, plan.seconds))


def _best(model: Transformer, of: Spread, cluster: ClusterSpec, search: Search, ways: Ways) -> ParallelismPlan:
    """Return the fastest partition that fits, or else the even partition with the lowest memory use."""
    cuts = list(_cuts(model, of, cluster, search, ways)) or [Cut.even(model, of.stages, ways[-1])]
    timed = [(step_seconds(model, of, cut, cluster), cut) for cut in cuts]
    seconds, cut = min(timed, key=lambda each: each[0])
    memory = needs(model, of, cut)
    return ParallelismPlan(of, cut, seconds, memory, memory.total <= USABLE_MEMORY_SHARE * cluster.device.memory)


def _cuts(model: Transformer, of: Spread, cluster: ClusterSpec, search: Search, ways: Ways) -> Iterator[Cut]:
    """Yield the best partition for 1F1B, and an even partition for each valid number of virtual stages."""
    if (partition := search(stages_of(model, of, cluster, ways))) is not None:
        yield _cut(partition, ways)
    each, rest = divmod(model.layers, of.stages)
    if of.stages == 1 or rest or of.micro_batch_count % of.stages:
        return
    for runs in (runs for runs in range(2, each + 1) if each % runs == 0):
        stages = stages_of(model, of, cluster, ways, runs)
        even = stages.deal((each,) * of.stages)
        if np.isfinite(stages.step(even)):
            yield _cut(even, ways, runs)


def _cut(partition: Partition, ways: Ways, runs: int = 1) -> Cut:
    return Cut(tuple(layers for layers, _ in partition), tuple(ways[way] for _, way in partition), runs)


def stages_of(model: Transformer, of: Spread, cluster: ClusterSpec, ways: Ways = RECOMPUTE, runs: int = 1) -> Stages:
    """Tabulate each stage's time per micro-batch for every layer count that fits in memory."""
    layers = np.arange(model.layers + 1)
    seconds = np.full((of.stages, model.layers + 1, len(ways)), np.inf)
    hop = hop_seconds(model, of, cluster) * runs
    for way, recompute in enumerate(ways):
        each = layer_seconds(model, of, recompute, cluster)
        count_bytes = build_stage_memory(model, of, recompute, runs)
        for stage in range(of.stages):
            none = count_bytes(stage, 0)
            one = count_bytes(stage, 1)
            most = int((USABLE_MEMORY_SHARE * cluster.device.memory - none) // (one - none))
            seconds[stage, 1 : most + 1, way] = layers[1 : most + 1] * each + hop if most > 0 else np.inf
    seconds[-1] += head_seconds(model, of, cluster)
    if cluster.host is None:
        return Stages(seconds, _tabulate_update(model, of, cluster, 0), of.micro_batch_count, runs)
    # Through the host, the update of any stage can be the bottleneck, so the search spreads it over the micro-batches.
    for stage in range(of.stages):
        seconds[stage] += _tabulate_update(model, of, cluster, stage)[:, None] / of.micro_batch_count
    return Stages(seconds, np.zeros(model.layers + 1), of.micro_batch_count, runs)


def _tabulate_update(model: Transformer, of: Spread, cluster: ClusterSpec, stage: int) -> Floats:
    """Return a stage's update time for every layer count."""
    none, one = (update_seconds(model, of, many, cluster, stage) for many in (0, 1))
    return none + np.arange(model.layers + 1) * (one - none)
