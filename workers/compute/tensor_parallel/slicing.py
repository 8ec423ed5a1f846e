"""Automatic discovery of column- and row-parallel layer pairs, by perturbation.

A layer can be column-parallel if each output partition affects only the matching input partition of later layers, as
with attention heads or element-wise operators. Those layers become row-parallel. The condition is tested by perturbing
one partition at a time and checking that nothing else changes.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import numpy as np
from mindspore import Parameter, Tensor, nn

from workers.compute.tensor_parallel.sliced_layers import Span
from workers.compute.tensor_parallel.tracing import DependencyTracer, Layers
from workers.numerics.sampling import split_evenly
from workers.numerics.state import Array
from workers.program import Program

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
    trial, cuts = DependencyTracer(program.network, layers, batch), SlicePlan()
    dense = [path for path in trial.usual.inputs if isinstance(layers[path], nn.Dense) and path not in excluded]
    regions: list[set[str]] = []
    for alike in _group_paths(dense):
        # Try the corresponding layers of all blocks together, then individually in case they depend on each other.
        for paths in (alike, *([path] for path in alike if len(alike) > 1)):
            free = [path for path in paths if path not in cuts.column_parallel and path not in cuts.row_parallel]
            found = next(
                (each for groups in GROUPS if (each := _try_column_parallel(trial, layers, free, parts, groups))),
                SlicePlan(),
            )
            mine = {*found.column_parallel, *found.row_parallel}
            if not mine.isdisjoint(wanted) and found.row_parallel.isdisjoint({*cuts.column_parallel, *excluded}):
                regions.append(mine)
                cuts.column_parallel.update(found.column_parallel)
                cuts.row_parallel.update(found.row_parallel)
    cuts.vocab_parallel.update(path for path in wanted if path in trial.usual.inputs and _is_large(layers[path], parts))
    cuts.vocab_parallel.difference_update(excluded)
    cuts.replicated.update(_find_side_inputs(trial, layers, cuts, _find_updated(program, layers)))
    while reached := [region for region in regions if region & cuts.replicated and region - cuts.replicated]:
        cuts.replicated.update(*reached)
    return _without_used_elsewhere(trial, layers, cuts)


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
    trial: DependencyTracer, layers: Layers, cuts: SlicePlan, updated: Sequence[Parameter]
) -> set[str]:
    """Return the row-parallel layers whose input depends on weights other than through column-parallel layers.

    Examples are a BatchNorm between the two layers, or a residual connection around the first. Nothing all-reduces the
    gradient along such a path, so a rank that held only some slices would compute only a part of it.
    """
    others = {path: _perturb for path in layers if path not in cuts.column_parallel}
    with _perturbed(updated):
        return cuts.row_parallel.intersection(trial.changed(others))


def _perturb(values: Array) -> Array:
    """Return other values, with a shift that varies by element: a softmax or normalization cancels a uniform one."""
    return np.asarray(values + np.random.default_rng(0).uniform(0.5, 1.5, values.shape), values.dtype)


@contextmanager
def _perturbed(parameters: Sequence[Parameter]) -> Iterator[None]:
    saved = [(item, item.asnumpy().copy()) for item in parameters]
    try:
        for item, values in saved:
            item.set_data(Tensor(_perturb(values)))
        yield
    finally:
        for item, values in saved:
            item.set_data(Tensor(values))


def _group_paths(paths: Sequence[str]) -> Iterator[list[str]]:
    """Group paths that differ only in their digits, in execution order."""
    kinds: dict[str, list[str]] = {}
    for path in paths:
        kinds.setdefault(re.sub(r"\d+", "0", path), []).append(path)
    yield from kinds.values()


def _try_column_parallel(
    trial: DependencyTracer, layers: Layers, firsts: Sequence[str], parts: int, groups: int
) -> SlicePlan | None:
    """Test whether `firsts` can be column-parallel. Return them with their row-parallel consumers, or None."""
    sizes = {path: layers[path].out_channels for path in firsts}
    if not firsts or any(size % groups or size // groups < parts for size in sizes.values()):
        return None
    seconds = set[str]()
    for part in range(parts):
        spans = {path: [each[part] for each in spans_of(size, parts, groups)] for path, size in sizes.items()}
        changed = trial.changed({path: partial(_perturb_spans, spans=each) for path, each in spans.items()})
        for path, which in changed.items():
            if not isinstance(layers.get(path), nn.Dense) or path in firsts:
                return None
            low, high = spans_of(len(which), parts)[0][part] if len(which) >= parts else (0, 0)
            if which[:low].any() or which[high:].any():
                return None
        seconds.update(changed)
    return SlicePlan(dict.fromkeys(firsts, groups), seconds) if seconds else None


def _perturb_spans(output: Array, spans: Sequence[Span]) -> Array:
    """Return a copy of the output with the given spans perturbed."""
    changed = output.copy()
    for low, high in spans:
        changed[..., low:high] = 1 - 1.5 * changed[..., low:high]
    return changed


def _is_large(layer: nn.Cell, parts: int) -> bool:
    return isinstance(layer, nn.Embedding) and not layer.use_one_hot and layer.vocab_size >= max(MIN_VOCAB_SIZE, parts)


def _without_used_elsewhere(trial: DependencyTracer, layers: Layers, cuts: SlicePlan) -> SlicePlan:
    """Exclude embeddings whose weights are also used elsewhere, such as in a tied output layer."""
    for path in sorted(cuts.vocab_parallel):
        with _perturbed([layers[path].embedding_table]):
            if trial.changed({}):
                cuts.vocab_parallel.remove(path)
    return cuts
