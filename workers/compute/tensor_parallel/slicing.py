"""Automatic discovery of column- and row-parallel layer pairs, by perturbation.

A layer can be column-parallel if each output partition affects only the matching input partition of later layers, as
with attention heads or element-wise operators. Those layers become row-parallel. The condition is tested by perturbing
one partition at a time and checking that nothing else changes.

A dependency may be switched off at startup, by a gate that is zero or a term that is phased in. So the chosen pairs are
tested again in other states of the network, and with NaN, which survives a multiplication by zero. A pair that fails
is still sliced, but every rank holds all its slices.

Operations between two sliced layers run at full size with zeros for remote slices, because they may hard-code the head
count, and equal shapes give equal rounding.
"""

import logging
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import product

import numpy as np
from mindspore import Parameter, nn

from workers.compute.cells.parameters import discarding_buffer_updates
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.restoring import restore_tensor, restoring_values
from workers.compute.tensor_parallel.sliced_layers import Span
from workers.compute.tensor_parallel.tracing import Change, Comparison, DependencyTracer, Layers
from workers.numerics.sampling import split_evenly
from workers.numerics.state import Array
from workers.program import Program

log = logging.getLogger(__name__)
BUFFER_OFFSETS = 0.0, 1e3, 1e7, -1e3
"""How far a declared buffer, such as a step counter, may be from its initial value later in training."""
GROUPS = (1, 3, 2)
"""The numbers of fused projections to try. A QKV layer has three, each partitioned separately."""
MIN_VOCAB_SIZE = 1000
"""Minimum vocabulary size for which partitioning is worth an all-reduce."""


@dataclass(frozen=True, slots=True)
class SlicePlan:
    """The tensor-parallel style of each layer, by path."""

    column_parallel: dict[str, int] = field(default_factory=dict)
    """Column-parallel layers, with their numbers of fused projections."""
    row_parallel: set[str] = field(default_factory=set)
    vocab_parallel: set[str] = field(default_factory=set)
    replicated: set[str] = field(default_factory=set)
    """Sliced layers of which every rank must hold all slices."""

    def paths(self) -> set[str]:
        """Return the paths of all partitioned layers."""
        return {*self.column_parallel, *self.row_parallel, *self.vocab_parallel}


def spans_of(size: int, parts: int, groups: int = 1) -> list[list[Span]]:
    """Return each partition's feature range, for each fused projection."""
    each = size // groups
    return [
        [(group * each + low, group * each + high) for low, high in split_evenly(each, parts)]
        for group in range(groups)
    ]


def plan_slices(
    program: Program,
    layers: Layers,
    wanted: Collection[str],
    batch: Sequence[Array],
    parts: int,
    excluded: Collection[str],
) -> SlicePlan:
    """Choose how to split the `wanted` layers and their counterparts into `parts` partitions.

    `layers` maps paths to every nn.Dense and nn.Embedding in the network. `excluded` layers stay unpartitioned.
    """
    tracer = DependencyTracer(program, layers, batch)
    plan = SlicePlan()
    dense = [path for path in tracer.usual.inputs if isinstance(layers[path], nn.Dense) and path not in excluded]
    regions: list[set[str]] = []
    for alike in _group_paths(dense):
        # Try the corresponding layers of all blocks together, then individually in case they depend on each other.
        singles = [[path] for path in alike] if len(alike) > 1 else []
        for paths in (alike, *singles):
            free = [path for path in paths if path not in plan.column_parallel and path not in plan.row_parallel]
            attempts = (_try_column_parallel(tracer, layers, free, parts, groups) for groups in GROUPS)
            found = next(filter(None, attempts), SlicePlan())
            region_paths = {*found.column_parallel, *found.row_parallel}
            if region_paths.isdisjoint(wanted):
                continue
            if found.row_parallel.isdisjoint({*plan.column_parallel, *excluded}):
                regions.append(region_paths)
                plan.column_parallel.update(found.column_parallel)
                plan.row_parallel.update(found.row_parallel)
    plan.vocab_parallel.update(
        path for path in wanted if path in tracer.usual.inputs and _is_large(layers[path], parts)
    )
    plan.vocab_parallel.difference_update(excluded)
    plan.replicated.update(_find_side_inputs(tracer, layers, plan, _find_updated(program, layers)))
    later_states = _trace_later_states(program, layers, batch) if regions else ()
    for later in later_states:
        plan.replicated.update(_find_latent(later, layers, plan, regions, parts, _find_updated(program, layers)))
    # One replicated layer makes its whole region replicated.
    while reached := [region for region in regions if region & plan.replicated and region - plan.replicated]:
        plan.replicated.update(*reached)
    return _without_used_elsewhere(tracer, layers, plan)


def _trace_later_states(program: Program, layers: Layers, batch: Sequence[Array]) -> Iterator[DependencyTracer]:
    """Yield a tracer for each of some states that training may reach. The network is in that state meanwhile."""
    counters = [item for item in program.network.get_parameters() if item.name in program.buffers]
    counters += program.extra_state
    zeros = [item for layer in layers.values() for item in layer.trainable_params() if not item.asnumpy().any()]
    isolating = partial(discarding_buffer_updates, program)
    generator = np.random.get_state()  # graphs turn draws from it into constants
    offsets = BUFFER_OFFSETS if counters else BUFFER_OFFSETS[:1]
    modes = (True,) if program.evaluate is None else (True, False)
    with _perturbed([*_find_updated(program, layers), *zeros]):
        for offset in offsets:
            with _perturbed(counters, partial(np.add, np.float32(offset))):
                for is_training in modes:
                    try:
                        yield DependencyTracer(program, layers, batch, is_training=is_training, isolating=isolating)
                    except Exception as error:  # user code may raise anything, as when it indexes with the buffer
                        raise_if_fault(error)
                        log.info("the network does not run with its buffers moved by %g", offset, exc_info=True)
    np.random.set_state(generator)


def _find_latent(  # noqa: PLR0913
    tracer: DependencyTracer,
    layers: Layers,
    plan: SlicePlan,
    regions: Sequence[set[str]],
    parts: int,
    updated: Sequence[Parameter],
) -> set[str]:
    """Return the layers whose partitions are not independent in the tracer's state."""
    found: set[str] = set()
    tests: list[tuple[Callable[..., Array], Comparison]] = [(_poison_spans, _is_poisoned)]
    if not tracer.changed({}):  # otherwise the network draws random numbers, and only NaN can be followed
        tests.append((_perturb_spans, np.not_equal))
        found |= _find_side_inputs(tracer, layers, plan, updated)
    for region, part, (change, differ) in product(regions, range(parts), tests):
        producers = {path: groups for path, groups in plan.column_parallel.items() if path in region}
        changes = {path: _change_part(change, layers[path], groups, part, parts) for path, groups in producers.items()}
        changed = tracer.changed(changes, differ)
        consumers = region - producers.keys()
        if not all(path in consumers and _is_within(features, part, parts) for path, features in changed.items()):
            found |= region
    return found


def _change_part(change: Callable[..., Array], layer: nn.Dense, groups: int, part: int, parts: int) -> Change:
    return partial(change, spans=[each[part] for each in spans_of(layer.out_channels, parts, groups)])


def _is_within(features: Array, part: int, parts: int) -> bool:
    """Return whether a mask has only features of one partition."""
    low, high = spans_of(len(features), parts)[0][part] if len(features) >= parts else (0, 0)
    return not (features[:low].any() or features[high:].any())


def _poison_spans(output: Array, spans: Sequence[Span]) -> Array:
    changed = output.copy()
    for low, high in spans:
        changed[..., low:high] = np.nan
    return changed


def _is_poisoned(usual: Array, now: Array) -> Array:
    found: Array = np.isfinite(usual) & ~np.isfinite(now)
    return found


def _find_updated(program: Program, layers: Layers) -> list[Parameter]:
    """Return the parameters outside `layers` that training may update."""
    found = {
        id(item): item
        for path, cell in program.network.cells_and_names()
        if path not in layers
        for attribute, item in cell.parameters_and_names(expand=False)
        if item.requires_grad or item.name in program.buffers or attribute == "moving_mean"
    }
    return list(found.values())


def _find_side_inputs(
    tracer: DependencyTracer, layers: Layers, plan: SlicePlan, updated: Sequence[Parameter]
) -> set[str]:
    """Return the row-parallel layers whose input depends on weights other than through column-parallel layers.

    Examples are a BatchNorm between the two layers, or a residual connection around the first. Nothing all-reduces the
    gradient along such a path, so a rank that held only some slices would compute only a part of it.
    """
    others = {path: _perturb for path in layers if path not in plan.column_parallel}
    with _perturbed(updated):
        return plan.row_parallel.intersection(tracer.changed(others))


def _perturb(values: Array) -> Array:
    """Return other values, with a shift that varies by element: a softmax or normalization cancels a uniform one."""
    return np.asarray(values + np.random.default_rng(0).uniform(0.5, 1.5, values.shape), values.dtype)


@contextmanager
def _perturbed(parameters: Sequence[Parameter], change: Change = _perturb) -> Iterator[None]:
    with restoring_values(parameters) as saved:
        for item, values in zip(parameters, saved, strict=True):
            restore_tensor(item, np.asarray(change(values), values.dtype))
        yield


def _group_paths(paths: Sequence[str]) -> Iterator[list[str]]:
    """Group paths that differ only in their digits, in execution order."""
    kinds: dict[str, list[str]] = {}
    for path in paths:
        kinds.setdefault(re.sub(r"\d+", "0", path), []).append(path)
    yield from kinds.values()


def _try_column_parallel(
    tracer: DependencyTracer, layers: Layers, producers: Sequence[str], parts: int, groups: int
) -> SlicePlan | None:
    """Test whether `producers` can be column-parallel. Return them with their row-parallel consumers, or None."""
    sizes = {path: layers[path].out_channels for path in producers}
    if not producers or any(size % groups or size // groups < parts for size in sizes.values()):
        return None
    consumers: set[str] = set()
    for part in range(parts):
        changed = tracer.changed(
            {path: _change_part(_perturb_spans, layers[path], groups, part, parts) for path in producers}
        )
        for path, features in changed.items():
            can_be_row_parallel = isinstance(layers.get(path), nn.Dense) and path not in producers
            if not can_be_row_parallel or not _is_within(features, part, parts):
                return None
        consumers.update(changed)
    return SlicePlan(dict.fromkeys(producers, groups), consumers) if consumers else None


def _perturb_spans(output: Array, spans: Sequence[Span]) -> Array:
    """Return a copy of the output with the given spans perturbed."""
    changed = output.copy()
    for low, high in spans:
        changed[..., low:high] = 1 - 1.5 * changed[..., low:high]
    return changed


def _is_large(layer: nn.Cell, parts: int) -> bool:
    return isinstance(layer, nn.Embedding) and not layer.use_one_hot and layer.vocab_size >= max(MIN_VOCAB_SIZE, parts)


def _without_used_elsewhere(tracer: DependencyTracer, layers: Layers, plan: SlicePlan) -> SlicePlan:
    """Exclude embeddings whose weights are also used elsewhere, such as in a tied output layer."""
    for path in sorted(plan.vocab_parallel):
        with _perturbed([layers[path].embedding_table]):
            if tracer.changed({}):
                plan.vocab_parallel.remove(path)
    return plan
