"""Selection of the half-stored weights (cells/half_storage.py), and their upcast for the duration of a call.

No float32 copy lives from the forward to the backward pass, which upcasts the weights again.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import mindspore as ms
from mindspore import Parameter, Tensor, nn

from workers.compute.blocks.differentiation import replacing_saved
from workers.compute.blocks.structure import Structure
from workers.compute.cells.half_storage import (
    get_storage,
    has_half_storage,
    upcast_into,
    upcast_to_tensor,
    wants_half_storage,
)
from workers.compute.cells.parameters import needs_gradient
from workers.compute.device.arrays import Value, make_tensor, may_share_memory, view_tensor
from workers.compute.engine.side_effects import has_changed, refuse_undeclared, take_snapshot
from workers.compute.internals import autograd
from workers.compute.internals.cells import get_own_parameters
from workers.compute.operators.grouped import GroupedLinear
from workers.compute.optimizers.memory import allocate_like
from workers.compute.tensor_parallel.vocabulary import TablePartition, VocabCrossEntropy


def list_half_storable(structure: Structure) -> list[Parameter]:
    """Return the frozen parameters that the program has marked, and that can be upcast per call."""
    kept = {id(item) for cell in structure.outer.values() for item in get_own_parameters(cell).values()}
    for cell in structure.cells:
        # `bprop` runs after the call. An unchunked loss would need its whole table in both types.
        is_unchunked_loss = isinstance(cell, VocabCrossEntropy) and not cell.is_chunked
        if cell.has_bprop or is_unchunked_loss:
            kept.update(map(id, structure.blocks[id(cell)].parameters))
    own = {id(item): item for cell in structure.cells for item in get_own_parameters(cell).values()}
    marked = (item for key, item in own.items() if wants_half_storage(item) and key not in kept)
    return [item for item in marked if item.dtype == ms.float32 and not needs_gradient(item)]


def call_upcast(cell: nn.Cell, call: Callable[[], Any]) -> Any:
    """Run a cell as Python, with values in its own half-stored weights. Some layers upcast only what they read."""
    weights = [item for item in get_own_parameters(cell).values() if has_half_storage(item)]
    if not weights or isinstance(cell, TablePartition | GroupedLinear):
        return call()
    copies = [*map(_upcast, weights)]
    by_address = dict(zip(map(autograd.get_address, copies), weights, strict=True))
    with autograd.rebinding(weights, copies), replacing_saved(partial(_pack_weight, by_address)):
        before = [*map(_identify_values, weights)]
        result = call()
        refuse_undeclared([x.name for x, old in zip(weights, before, strict=True) if _identify_values(x) != old])
    return result


def _upcast(weight: Parameter) -> Tensor:
    return upcast_to_tensor(view_tensor(get_storage(weight)))


def _identify_values(weight: Parameter) -> tuple[int, int]:
    return autograd.get_address(weight), autograd.get_version(weight)


def _pack_weight(weights: dict[int, Parameter], saved: Tensor) -> Callable[[], Tensor] | None:
    """Return a function that recreates a saved tensor, if that is an upcast weight or a view of one."""
    if (weight := weights.get(autograd.get_address(saved))) is None:
        return None
    if saved.shape == weight.shape and saved.is_contiguous():
        return partial(_upcast, weight)
    layout = saved.shape, saved.stride(), saved.storage_offset()
    return lambda: autograd.view_strided(_upcast(weight), *layout)


class UpcastBuffers:
    """The float32 memory of half-stored weights in graphs. All graphs share it, as each keeps its last operands."""

    def __init__(self) -> None:
        self._buffers: dict[tuple[tuple[int, ...], int], Value] = {}

    @contextmanager
    def binding(self, parameters: Sequence[Parameter], written: Sequence[bool]) -> Iterator[None]:
        """Upcast a graph's half-stored weights to fixed addresses. Those flagged `written` must not change."""
        weights = [*filter(has_half_storage, parameters)]
        counts: Counter[tuple[int, ...]] = Counter()
        memories = []
        for item in weights:
            counts[item.shape] += 1
            key = item.shape, counts[item.shape]
            if key not in self._buffers:
                self._buffers[key] = allocate_like(item)
            upcast_into(view_tensor(get_storage(item)), self._buffers[key])
            memories.append(make_tensor(self._buffers[key]))
        with autograd.rebinding(weights, memories):
            watched = (item for item, flag in zip(parameters, written, strict=True) if flag and has_half_storage(item))
            snapshots = [(item, take_snapshot(view_tensor(item))) for item in watched]
            yield
            refuse_undeclared([item.name for item, old in snapshots if has_changed(view_tensor(item), old)])

    def read_output(self, tensor: Tensor) -> Value:
        """Return the values of a graph's output. A view of a weight is copied before another graph overwrites it."""
        value = view_tensor(tensor)
        return value.copy() if any(may_share_memory(tensor, each) for each in self._buffers.values()) else value
