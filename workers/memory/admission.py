"""Admission control: pure checks that return why a layout cannot fit its memory limit, or None."""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import chain

from workers.common.messages.reason import Reason, in_ranks
from workers.common.wire.devices import DeviceKind
from workers.common.wire.protocol import Layout, MemoryBudget
from workers.memory.estimate import BlockProfile, estimate_ranks, estimate_resharding
from workers.memory.fitting import estimate_peak, fit_stages, list_fitting_layouts
from workers.numerics.mesh import Mesh

SUGGESTION_MARGIN = 0.98
"""A suggested layout must also pass with the next job's slightly different measurements."""


@dataclass(frozen=True, slots=True)
class HostMemory:
    """The RAM of a rank that has an accelerator, in bytes."""

    limit: int
    used: int
    """By the process, before it has any gradients or checkpoints."""


def check_layout(
    profile: BlockProfile, mesh: Mesh, budget: MemoryBudget, node_bytes: int, is_supported: Callable[[Layout], bool]
) -> Reason | None:
    """Check the largest rank against the spec's limit, and this node's ranks against its memory."""
    layout = mesh.layout
    is_one_node = budget.node_ranks >= budget.ranks
    ranks = estimate_ranks(profile, layout, fit_stages(profile, layout), budget.ranks, is_one_node=is_one_node)
    peak = max(rank.peak for rank in ranks)
    if budget.limit and peak > budget.limit:
        remedy = _suggest_remedies(replace(profile, limit=budget.limit), is_supported)
        needs = _format_size(peak)
        limit = _format_size(budget.limit)
        return Reason.of("memory_rank", layout=_format_layout(layout), needs=needs, limit=limit, remedy=remedy)
    # Which other ranks share the node is unknown, so assume the smallest.
    own = ranks.pop(mesh.mesh_position)
    others = sorted(rank.peak - rank.shared for rank in ranks)[: budget.node_ranks - 1]
    total = profile.process.shared + own.peak - own.shared + sum(others)
    if total <= node_bytes:
        return None
    remedy = _suggest_remedies(replace(profile, limit=node_bytes), is_supported)
    needs = _format_size(total)
    limit = _format_size(node_bytes)
    return Reason.of("memory_node", ranks=in_ranks(1 + len(others)), needs=needs, limit=limit, remedy=remedy)


def check_device_layout(
    profile: BlockProfile,
    layout: Layout,
    budget: MemoryBudget,
    kind: DeviceKind,
    host: HostMemory,
    is_supported: Callable[[Layout], bool],
) -> Reason | None:
    """Check the training state against an accelerator's memory, and the other buffers against the host's.

    `profile.limit` is a rank's device memory. Both estimates are lower bounds, because they omit fragmentation and the
    driver's own memory.
    """
    stages = fit_stages(profile, layout)
    ranks = budget.ranks
    estimates = estimate_ranks(profile, layout, stages, ranks, is_one_node=budget.node_ranks >= ranks)
    on_device = max(rank.peak for rank in estimates)
    if on_device > profile.limit:
        needs = _format_size(on_device)
        limit = _format_size(profile.limit)
        why = Reason.of("device_memory", needs=needs, limit=limit, kind=kind.upper())
        return Reason.all([why, _suggest_remedies(profile, is_supported, ranks)])
    host_estimates = estimate_ranks(replace(profile, is_on_device=False), layout, stages, ranks)
    pairs = zip(host_estimates, estimates, strict=True)
    on_host = host.used + min(cpu.gradients * rank.has_host_gradients + rank.snapshot for cpu, rank in pairs)
    if on_host > host.limit:
        return Reason.of("device_host_memory", needs=_format_size(on_host), limit=_format_size(host.limit))
    return None


def check_resharding(
    profile: BlockProfile, old: Mesh, new: Mesh, budget: MemoryBudget, node_bytes: int
) -> Reason | None:
    """Check a live layout change, during which a rank holds its state of both layouts."""
    needs = estimate_resharding(profile, *((mesh, fit_stages(profile, mesh.layout)) for mesh in (old, new)))
    shared = profile.process.shared
    limit = budget.limit or (shared + (node_bytes - shared) // budget.node_ranks)
    if needs <= limit:
        return None
    return Reason.of("memory_resharding", needs=_format_size(needs), limit=_format_size(limit))


def check_graph_rank(state_bytes: int, gradient_bytes: int, limit: int) -> Reason | None:
    """Check a lower bound for graph mode: its probe holds two copies of the state and of the gradients."""
    needs = 2 * (state_bytes + gradient_bytes)
    return Reason.of("memory_graph", needs=_format_size(needs), limit=_format_size(limit)) if needs > limit else None


def describe_cache(profile: BlockProfile) -> Reason | None:
    """Return the size of a rollout batch's key-value cache and the options that set it, if the job has rollouts."""
    if (cost := profile.rollouts) is None:
        return None
    return Reason.of("rollouts_cache", rows=cost.batch_size, needs=_format_size(sum(cost.caches.values())))


def _suggest_remedies(profile: BlockProfile, is_supported: Callable[[Layout], bool], job_ranks: int = 1) -> Reason:
    return Reason.all([*filter(None, (_suggest_layout(profile, is_supported, job_ranks), describe_cache(profile)))])


def _suggest_layout(profile: BlockProfile, is_supported: Callable[[Layout], bool], job_ranks: int = 1) -> Reason:
    """Name the fitting layout with the fewest ranks, but prefer sharding the weights over the `job_ranks`."""
    candidates = list_fitting_layouts(profile)
    if 1 < job_ranks <= profile.micro_batches and not profile.trace.weights_obstacle:
        sharded = Layout(weights=job_ranks)
        candidates = chain([(sharded, estimate_peak(profile, sharded))], candidates)
    for layout, peak in candidates:
        if peak <= SUGGESTION_MARGIN * profile.limit and is_supported(layout):
            ranks = in_ranks(layout.ranks)
            needs = _format_size(peak)
            return Reason.of("memory_use_layout", layout=_format_layout(layout), ranks=ranks, needs=needs)
    return Reason.of("memory_no_layout")


def _format_layout(layout: Layout) -> str:
    degrees = {
        "tensor": layout.tensor,
        "weights": layout.weights,
        "stages": layout.stages,
        "optimizer": layout.optimizer,
    }
    return ",".join(f"{name}={degree}" for name, degree in degrees.items() if degree > 1) or "tensor=1,stages=1"


def _format_size(size: int) -> str:
    return f"{math.ceil(size / 10**6):,} MB"
