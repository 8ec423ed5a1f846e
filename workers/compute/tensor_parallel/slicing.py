"""Which layers of a network from other hands can be computed in parts?

A layer can be cut by its outputs if each part of them reaches only the same part of another layer's inputs, whatever
lies between: heads of attention, or something element by element. That other layer is cut by its inputs then. It is not
read in the source but tried: one part is changed, and nothing else may change. It must not know ranks.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import numpy as np
from mindspore import Parameter, Tensor, nn

from workers.compute.tensor_parallel.sliced_layers import Span
from workers.compute.tensor_parallel.tracing import Layers, Trial
from workers.numerics.sampling import deal
from workers.numerics.state import Array
from workers.program import Program

GROUPS = (1, 3, 2)
"""A layer may give several things side by side, as queries, keys and values, each of which has all parts."""
LEAST_ROWS = 1000
"""An embedding with fewer rows is not worth an exchange."""


@dataclass(frozen=True, slots=True)
class Cuts:
    """How layers are cut, by their paths."""

    by_outputs: dict[str, int] = field(default_factory=dict)
    """With the number of things that each gives side by side."""
    by_inputs: set[str] = field(default_factory=set)
    by_rows: set[str] = field(default_factory=set)
    replicated: set[str] = field(default_factory=set)
    """Sliced layers of which every rank must hold all slices."""

    def paths(self) -> set[str]:
        """Return the layers that are cut."""
        return {*self.by_outputs, *self.by_inputs, *self.by_rows}


def spans_of(size: int, parts: int, groups: int = 1) -> list[list[Span]]:
    """Return for each group which numbers belong to each part."""
    each = size // groups
    return [[(group * each + low, group * each + high) for low, high in deal(each, parts)] for group in range(groups)]


def find_cuts(
    program: Program,
    layers: Layers,
    wanted: Collection[str],
    batch: Sequence[Array],
    parts: int,
    excluded: Collection[str],
) -> Cuts:
    """Return how the wanted layers, and with them others, can be cut into so many parts.

    `layers`: each nn.Dense and nn.Embedding of the network, by its path. `excluded`: those that must stay whole.
    """
    trial, cuts = Trial(program.network, layers, batch), Cuts()
    dense = [path for path in trial.usual.inputs if isinstance(layers[path], nn.Dense) and path not in excluded]
    regions: list[set[str]] = []
    for alike in _alike(dense):
        # First all layers of a kind at once, as those of all blocks; one by one if they depend on each other.
        for paths in (alike, *([path] for path in alike if len(alike) > 1)):
            free = [path for path in paths if path not in cuts.by_outputs and path not in cuts.by_inputs]
            found = next((each for groups in GROUPS if (each := _cut(trial, layers, free, parts, groups))), Cuts())
            mine = {*found.by_outputs, *found.by_inputs}
            if not mine.isdisjoint(wanted) and found.by_inputs.isdisjoint({*cuts.by_outputs, *excluded}):
                regions.append(mine)
                cuts.by_outputs.update(found.by_outputs)
                cuts.by_inputs.update(found.by_inputs)
    cuts.by_rows.update(path for path in wanted if path in trial.usual.inputs and _is_large(layers[path], parts))
    cuts.by_rows.difference_update(excluded)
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


def _find_side_inputs(trial: Trial, layers: Layers, cuts: Cuts, updated: Sequence[Parameter]) -> set[str]:
    """Return the row-parallel layers whose input depends on weights other than through column-parallel layers.

    Examples are a BatchNorm between the two layers, or a residual connection around the first. Nothing all-reduces the
    gradient along such a path, so a rank that held only some slices would compute only a part of it.
    """
    others = {path: _perturb for path in layers if path not in cuts.by_outputs}
    with _perturbed(updated):
        return cuts.by_inputs.intersection(trial.changed(others))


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


def _alike(paths: Sequence[str]) -> Iterator[list[str]]:
    """Yield the paths that differ only in numbers, in the order in which their first ones run."""
    kinds: dict[str, list[str]] = {}
    for path in paths:
        kinds.setdefault(re.sub(r"\d+", "0", path), []).append(path)
    yield from kinds.values()


def _cut(trial: Trial, layers: Layers, firsts: Sequence[str], parts: int, groups: int) -> Cuts | None:
    """Return how these layers and those behind them are cut; None if they cannot be cut so."""
    sizes = {path: layers[path].out_channels for path in firsts}
    if not firsts or any(size % groups or size // groups < parts for size in sizes.values()):
        return None
    seconds = set[str]()
    for part in range(parts):
        spans = {path: [each[part] for each in spans_of(size, parts, groups)] for path, size in sizes.items()}
        changed = trial.changed({path: partial(_other, spans=each) for path, each in spans.items()})
        for path, which in changed.items():
            if not isinstance(layers.get(path), nn.Dense) or path in firsts:
                return None
            low, high = spans_of(len(which), parts)[0][part] if len(which) >= parts else (0, 0)
            if which[:low].any() or which[high:].any():
                return None
        seconds.update(changed)
    return Cuts(dict.fromkeys(firsts, groups), seconds) if seconds else None


def _other(output: Array, spans: Sequence[Span]) -> Array:
    """Return the output with other numbers in some places."""
    changed = output.copy()
    for low, high in spans:
        changed[..., low:high] = 1 - 1.5 * changed[..., low:high]
    return changed


def _is_large(layer: nn.Cell, parts: int) -> bool:
    return isinstance(layer, nn.Embedding) and not layer.use_one_hot and layer.vocab_size >= max(LEAST_ROWS, parts)


def _without_used_elsewhere(trial: Trial, layers: Layers, cuts: Cuts) -> Cuts:
    """Leave out embeddings whose tables are used by other code, too, as where they also give the logits."""
    for path in sorted(cuts.by_rows):
        with _perturbed([layers[path].embedding_table]):
            if trial.changed({}):
                cuts.by_rows.remove(path)
    return cuts
