"""3D parallelism search for a transformer on accelerators.

Enumerates the few hundred combinations of tensor-, pipeline- and data-parallel degree and micro-batch size, and
searches for the best pipeline partition of each.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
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
from service.planning.accumulation import STATE_SHARE, Accumulation, choose_group_size, count_gradient_copies
from service.planning.host_path import HcclPath
from service.planning.needs import Needs
from service.planning.parallel_config import (
    ADAM,
    GRADIENT,
    RECOMPUTE,
    ParallelConfig,
    Recompute,
    Runtime,
    StageAssignment,
    build_stage_memory,
    count_trained,
    enumerate_configs,
    needs,
)
from service.planning.search import Floats, Partition, Search, Stages, dynamic, exhaustive, genetic, greedy
from service.planning.transformer import Transformer
from workers.common.wire.protocol import Layout
from workers.memory.estimate import ALL_REDUCE_BYTES, estimate_hccl_buffers
from workers.numerics.weight_sharding import DEVICE_STAGING_BYTES

REACHED: Final = Efficiency(2.83e6, 0.59, 0.00349, 0.0249)
"""Efficiency factors fitted by `python -m benchmarks.studies.planner`."""
USABLE_MEMORY_SHARE = 0.9
"""Usable fraction of device memory. The rest is reserved for the runtime and fragmentation."""
SOLE_COPY_PENALTY = 1.05
"""Sharding the only copy of the weights counts as this much slower, because a failure then repeats steps."""
SEARCHES: Final[Mapping[str, Search]] = {
    "dynamic": dynamic,
    "exhaustive": exhaustive,
    "greedy": greedy,
    "genetic": genetic,
}
Ways = tuple[Recompute, ...]
"""The recomputation modes from which a stage may choose."""


@dataclass(frozen=True, slots=True)
class ParallelismPlan:
    """A parallelism configuration and its predicted cost."""

    parallel: ParallelConfig
    assignment: StageAssignment
    seconds: float
    """Step time."""
    needs: Needs
    """Memory breakdown of the most loaded device."""
    fits: bool

    @property
    def order(self) -> tuple[bool, float]:
        """The sort key: whether it exceeds the memory, and then its memory, or otherwise its step time."""
        if not self.fits:
            return True, self.needs.total
        has_sole_shards = 1 < self.parallel.weights == self.parallel.copies
        return False, self.seconds * (SOLE_COPY_PENALTY if has_sole_shards else 1)


def plans(
    model: Transformer, cluster: ClusterSpec, count: int, batch: int, search: Search = dynamic, ways: Ways = RECOMPUTE
) -> list[ParallelismPlan]:
    """Return all plans without weight sharding for `count` devices, those that fit first, ordered by step time."""
    return plan_configs(model, cluster, enumerate_configs(model, count, batch), search, ways)


def plan_configs(
    model: Transformer, cluster: ClusterSpec, candidates: Iterable[ParallelConfig], search: Search, ways: Ways
) -> list[ParallelismPlan]:
    """Return the best plan of each configuration, in the order of `plans`."""
    return sorted(
        (_best(model, parallel, cluster, search, ways) for parallel in candidates), key=lambda plan: plan.order
    )


def _best(
    model: Transformer, parallel: ParallelConfig, cluster: ClusterSpec, search: Search, ways: Ways
) -> ParallelismPlan:
    """Return the fastest partition that fits, or else the even partition with the lowest memory use."""
    assignments = list(_list_assignments(model, parallel, cluster, search, ways)) or [
        StageAssignment.even(model, parallel.stages, ways[-1])
    ]
    timed = [(predict_step_seconds(model, parallel, assignment, cluster), assignment) for assignment in assignments]
    seconds, assignment = min(timed, key=lambda each: each[0])
    memory = _estimate_needs(model, parallel, assignment, cluster)
    return ParallelismPlan(
        parallel, assignment, seconds, memory, memory.total <= USABLE_MEMORY_SHARE * cluster.device.memory
    )


def plan_accumulation(model: Transformer, parallel: ParallelConfig, cluster: ClusterSpec) -> Accumulation:
    """Return how Muster adds the gradients, with the group size that a job of the recipe gets at submission."""
    replicas = parallel.copies // parallel.weights
    tree = Accumulation(parallel.micro_batch_count * parallel.copies, replicas, parallel.weights)
    if model.lora or cluster.host is None or not cluster.device.is_npu:
        return tree
    trained = model.weights / (parallel.tensor * parallel.stages * parallel.weights)
    room = (STATE_SHARE * cluster.device.memory / trained - ADAM) / GRADIENT
    return replace(tree, group_size=choose_group_size(tree, max(1, replicas - 1), replicas, room))


def predict_step_seconds(
    model: Transformer, parallel: ParallelConfig, assignment: StageAssignment, cluster: ClusterSpec
) -> float:
    """Return the step time of the busiest replica."""
    rounds = plan_accumulation(model, parallel, cluster).count_rounds()
    return step_seconds(model, replace(parallel, micro_batch_count=rounds), assignment, cluster)


def count_buffers(model: Transformer, parallel: ParallelConfig, cluster: ClusterSpec, lost: int = 0) -> int:
    """Return a device's copies of the gradients. Other frameworks, which use the direct links, add into one."""
    if cluster.host is None and not model.experts.layers:
        return 1
    full = plan_accumulation(model, parallel, cluster)
    keeps_subtrees = cluster.host is None or isinstance(cluster.host, HcclPath)
    return count_gradient_copies(replace(full, model_copies=full.model_copies - lost), keeps_subtrees)


def estimate_after_loss(model: Transformer, plan: ParallelismPlan, cluster: ClusterSpec) -> int | None:
    """Return a plan's memory once it has lost a replica, or None if it cannot continue without one."""
    parallel = plan.parallel
    if cluster.host is None or parallel.copies == parallel.weights:
        return None
    return _estimate_needs(model, parallel, plan.assignment, cluster, lost=1).total


def _describe_runtime(model: Transformer, parallel: ParallelConfig, cluster: ClusterSpec, lost: int = 0) -> Runtime:
    casts_weights = cluster.device.is_npu and cluster.host is not None and not model.lora
    return Runtime(cluster.device.is_npu, count_buffers(model, parallel, cluster, lost), casts_weights)


def _estimate_needs(
    model: Transformer, parallel: ParallelConfig, assignment: StageAssignment, cluster: ClusterSpec, lost: int = 0
) -> Needs:
    found = needs(model, parallel, assignment, _describe_runtime(model, parallel, cluster, lost))
    return replace(found, rest=found.rest + _count_transport_bytes(model, parallel, cluster))


def _count_transport_bytes(model: Transformer, parallel: ParallelConfig, cluster: ClusterSpec) -> int:
    """Return the device memory of HCCL's communicators, and of the gradients' staging."""
    if not isinstance(cluster.host, HcclPath):
        return 0
    replicas = parallel.copies // parallel.weights
    gradients = GRADIENT * count_trained(model, parallel, 0, model.layers // parallel.stages)
    staging = min(round(gradients), ALL_REDUCE_BYTES) if replicas > 1 else 0
    staging += min(round(gradients), DEVICE_STAGING_BYTES) if parallel.weights > 1 else 0
    return staging + estimate_hccl_buffers(Layout(parallel.tensor, parallel.stages, weights=parallel.weights), replicas)


def _list_assignments(
    model: Transformer, parallel: ParallelConfig, cluster: ClusterSpec, search: Search, ways: Ways
) -> Iterator[StageAssignment]:
    """Yield the best partition for 1F1B, and an even partition for each valid number of virtual stages."""
    if (partition := search(stages_of(model, parallel, cluster, ways))) is not None:
        yield _make_assignment(partition, ways)
    per_stage, rest = divmod(model.layers, parallel.stages)
    if parallel.stages == 1 or rest or parallel.micro_batch_count % parallel.stages:
        return
    for runs in range(2, per_stage + 1):
        if per_stage % runs:
            continue
        stages = stages_of(model, parallel, cluster, ways, runs)
        even = stages.deal((per_stage,) * parallel.stages)
        if np.isfinite(stages.step(even)):
            yield _make_assignment(even, ways, runs)


def _make_assignment(partition: Partition, ways: Ways, runs: int = 1) -> StageAssignment:
    return StageAssignment(tuple(layers for layers, _ in partition), tuple(ways[way] for _, way in partition), runs)


def stages_of(
    model: Transformer, parallel: ParallelConfig, cluster: ClusterSpec, ways: Ways = RECOMPUTE, runs: int = 1
) -> Stages:
    """Tabulate each stage's time per micro-batch for every layer count that fits in memory."""
    layers = np.arange(model.layers + 1)
    seconds = np.full((parallel.stages, model.layers + 1, len(ways)), np.inf)
    hop = hop_seconds(model, parallel, cluster) * runs
    limit = USABLE_MEMORY_SHARE * cluster.device.memory - _count_transport_bytes(model, parallel, cluster)
    runtime = _describe_runtime(model, parallel, cluster)
    for way, recompute in enumerate(ways):
        per_layer = layer_seconds(model, parallel, recompute, cluster)
        count_bytes = build_stage_memory(model, parallel, recompute, runs, runtime)
        for stage in range(parallel.stages):
            most = int(min((limit - fixed) // layer_bytes for fixed, layer_bytes in count_bytes(stage)))
            seconds[stage, 1 : most + 1, way] = layers[1 : most + 1] * per_layer + hop if most > 0 else np.inf
    seconds[-1] += head_seconds(model, parallel, cluster)
    if cluster.host is None:
        return Stages(seconds, _tabulate_update(model, parallel, cluster, 0), parallel.micro_batch_count, runs)
    # Through the host, the update of any stage can be the bottleneck, so the search spreads it over the micro-batches.
    for stage in range(parallel.stages):
        seconds[stage] += _tabulate_update(model, parallel, cluster, stage)[:, None] / parallel.micro_batch_count
    return Stages(seconds, np.zeros(model.layers + 1), parallel.micro_batch_count, runs)


def _tabulate_update(model: Transformer, parallel: ParallelConfig, cluster: ClusterSpec, stage: int) -> Floats:
    """Return a stage's update time for every layer count."""
    fixed = update_seconds(model, parallel, 0, cluster, stage)
    per_layer = update_seconds(model, parallel, 1, cluster, stage) - fixed
    return fixed + np.arange(model.layers + 1) * per_layer
