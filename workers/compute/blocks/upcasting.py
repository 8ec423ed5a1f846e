"""Selection of the half-stored weights (cells/half_storage.py), and their upcast for the duration of a call.

No copy lives from the forward to the backward pass, which upcasts the weights again.

The upcast happens outside the graph. A cast within the graph would stay on the tape, and MindSpore's CPU cast from bf16
takes as long as the matrix product. Programs opt in, because a trace cannot show that no branch reads a weight outside
its cell.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import mindspore as ms
from mindspore import Parameter, Tensor, nn

from workers.compute.blocks.differentiation import replacing_saved
from workers.compute.blocks.structure import Structure
from workers.compute.cells.half_storage import (
    get_storage,
    needs_upcast,
    takes_half_weights,
    upcast_into,
    upcast_to_tensor,
    wants_half_storage,
)
from workers.compute.cells.parameters import needs_gradient
from workers.compute.device.arrays import Value, make_tensor, may_share_memory, view_tensor
from workers.compute.device.runtime import is_cpu_target, list_half_types
from workers.compute.engine.side_effects import has_changed, refuse_undeclared, take_snapshot
from workers.compute.internals import autograd
from workers.compute.internals.cells import get_own_parameters
from workers.compute.operators.grouped import GroupedLinear
from workers.compute.optimizers.memory import allocate_like
from workers.compute.tensor_parallel.vocabulary import LogitsPartition, VocabCrossEntropy

TYPE_NAMES = {"fp32": "float32", "fp16": "float16", "bf16": "bfloat16"}


@dataclass(frozen=True, slots=True)
class HalfStorage:
    """A half-stored weight, the type of its values, and the type in which cells read it."""

    name: str
    stored_type: str
    read_type: str


def select_half_storage(
    structure: Structure, get_file_dtype: Callable[[Parameter], str], compute: str
) -> Iterator[HalfStorage]:
    """Yield the frozen parameters that the program has marked, and that can stay in the type of their file."""
    owners = [(item, cell) for cell in structure.cells for item in get_own_parameters(cell).values()]
    is_on_cpu = is_cpu_target()
    half_types = list_half_types()
    read_in_float32 = {id(item) for item, cell in owners if is_on_cpu or not takes_half_weights(cell)}
    read_outside_calls = _find_read_outside_calls(structure)
    for key, item in {id(item): item for item, _ in owners if wants_half_storage(item)}.items():
        stored_type = get_file_dtype(item)
        read_type = "float32" if key in read_in_float32 else TYPE_NAMES[compute]
        is_storable = stored_type in half_types and item.dtype == ms.float32 and not needs_gradient(item)
        is_readable = read_type == stored_type or key not in read_outside_calls
        if is_storable and is_readable:
            yield HalfStorage(item.name, stored_type, read_type)


def select_castable(structure: Structure, *, compiles: bool) -> set[str]:
    """Return the trained float32 weights that only uncompiled cells register, which take them in the compute type."""
    castable: set[str] = set()
    others: set[str] = set()
    for cell in structure.cells:
        is_compiled = compiles and structure.blocks[id(cell)].is_compilable
        takes_half = takes_half_weights(cell) or isinstance(cell, GroupedLinear | LogitsPartition)
        trained = (item for item in get_own_parameters(cell).values() if item is not None and needs_gradient(item))
        for item in trained:
            is_castable = takes_half and not is_compiled and item.dtype == ms.float32
            (castable if is_castable else others).add(item.name)
    return castable - others


def _find_read_outside_calls(structure: Structure) -> set[int]:
    """Return the ids of the parameters that cannot be upcast per call."""
    kept = {id(item) for cell in structure.outer.values() for item in get_own_parameters(cell).values()}
    for cell in structure.cells:
        # `bprop` runs after the call. An unchunked loss would need its whole table in both types.
        is_unchunked_loss = isinstance(cell, VocabCrossEntropy) and not cell.is_chunked
        if cell.has_bprop or is_unchunked_loss:
            kept.update(map(id, structure.blocks[id(cell)].parameters))
    return kept


def call_upcast(cell: nn.Cell, call: Callable[[], Any]) -> Any:
    """Run a cell as Python, with values in its own half-stored weights, unless it reads their storage itself."""
    if getattr(type(cell), "_reads_stored_weights", False):
        return call()
    weights = [item for item in get_own_parameters(cell).values() if needs_upcast(item)]
    if not weights:
        return call()
    copies = [*map(_upcast, weights)]
    by_address = dict(zip(map(autograd.get_address, copies), weights, strict=True))
    with autograd.rebinding(weights, copies), replacing_saved(partial(_pack_weight, by_address)):
        before = [*map(_identify_values, weights)]
        result = call()
        refuse_undeclared([x.name for x, old in zip(weights, before, strict=True) if _identify_values(x) != old])
    return result


def _upcast(weight: Parameter) -> Tensor:
    return upcast_to_tensor(view_tensor(get_storage(weight)), weight.dtype)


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
    """The upcast memory of half-stored weights in graphs. All graphs share it, as each keeps its last operands."""

    def __init__(self) -> None:
        self._buffers: dict[tuple[tuple[int, ...], Any, int], Value] = {}

    @contextmanager
    def binding(self, parameters: Sequence[Parameter], written: Sequence[bool]) -> Iterator[None]:
        """Upcast a graph's half-stored weights to fixed addresses. Those flagged `written` must not change."""
        weights = [*filter(needs_upcast, parameters)]
        counts: Counter[tuple[int, ...]] = Counter()
        memories = []
        for item in weights:
            counts[item.shape] += 1
            key = item.shape, item.dtype, counts[item.shape]
            if key not in self._buffers:
                self._buffers[key] = allocate_like(item)
            upcast_into(view_tensor(get_storage(item)), self._buffers[key])
            memories.append(make_tensor(self._buffers[key]))
        with autograd.rebinding(weights, memories):
            watched = (item for item, flag in zip(parameters, written, strict=True) if flag and needs_upcast(item))
            snapshots = [(item, take_snapshot(view_tensor(item))) for item in watched]
            yield
            refuse_undeclared([item.name for item, old in snapshots if has_changed(view_tensor(item), old)])

    def read_output(self, tensor: Tensor) -> Value:
        """Return the values of a graph's output. A view of a weight is copied before another graph overwrites it."""
        value = view_tensor(tensor)
        return value.copy() if any(may_share_memory(tensor, each) for each in self._buffers.values()) else value
