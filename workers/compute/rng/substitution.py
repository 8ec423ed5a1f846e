"""Operator substitution: replaces stateful random and other unsupported primitives before compilation.

It covers cells, MindSpore's functions and user functions. The replacements are in dropout.py and replacements.py.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from inspect import signature
from typing import Any
from unittest.mock import patch
from weakref import WeakKeyDictionary

from mindspore import nn
from mindspore.ops.operations.nn_ops import PadV3

from workers.compute.cells.chain import note_repeats
from workers.compute.cells.names import allowing_renames, fix_names
from workers.compute.internals.cells import get_children, get_primitives
from workers.compute.internals.compiler import substitute_in_graphs
from workers.compute.rng.dropout import KEY_PREFIX, HashDropout, HashDropoutOf, Hashing, HashNormal, HashUniform
from workers.compute.rng.replacements import Maker, make_replacements, pad_uncompiled
from workers.compute.tensor_parallel.sums import Sum

FUNCTIONS = 3
"""Number of generators shared by functional operators: dropout, uniform and normal."""
REPLACED = WeakKeyDictionary[Hashing, nn.Dropout]()
"""The user's dropout layer that each generator stands for. An attribute would keep blocks from sharing a graph."""


class PrimitiveReplacement(nn.Cell):  # type: ignore[misc]
    """Replaces a primitive that a cell holds."""

    def __init__(self, call: Callable[..., Any]) -> None:
        super().__init__()
        self.call = call

    def construct(self, *given: Any) -> Any:
        """Compute what the primitive would."""
        return self.call(*given)


def replace_random_operators(parts: Sequence[nn.Cell]) -> tuple[Hashing, ...]:
    """Replace the random operators in `parts` and in the functions they call, and return the new generators.

    The generators of dropout cells come first, followed by the shared ones for functional operators.
    """
    generators: list[Hashing] = []
    places = _locate_in_sums([cell for part in parts for _, cell in part.cells_and_names()])
    for part in parts:
        _swap_cells(part, generators, places)
    count = sum(isinstance(cell.layer, int) for cell in generators)
    dropout = HashDropoutOf(count)
    uniform = HashUniform(count + 1)
    normal = HashNormal(count + 2)
    makers = make_replacements(dropout, uniform, normal)
    for part in parts:
        _swap_primitives(part, makers)
    substitute_in_graphs(makers)
    generators += [dropout, uniform, normal]
    with allowing_renames():
        for cell in generators:
            cell.key.name = f"{KEY_PREFIX}{cell.layer}"
    return tuple(generators)


def _locate_in_sums(cells: Sequence[nn.Cell]) -> dict[int, str]:
    """Map the id of each cell inside a ctx.Sum to "SUM.PARTITION".

    A network-wide index would depend on which partitions this rank holds.
    """
    sums = [cell for cell in cells if isinstance(cell, Sum)]
    return {
        id(cell): f"{order}.{number}"
        for order, each in enumerate(sums)
        for number, part in each.parts.items()
        for _, cell in part.cells_and_names()
    }


def _swap_cells(network: nn.Cell, generators: list[Hashing], places: dict[int, str]) -> None:
    for _, owner in list(network.cells_and_names()):
        # A dropout that an owner holds twice keeps its second place, where its primitive is replaced instead.
        for name, child in list(owner.name_cells().items()):
            if isinstance(child, nn.Dropout) and type(child).construct is nn.Dropout.construct:
                swapped = HashDropout(_get_drop_rate(child), _choose_layer_id(places.get(id(child)), generators))
                generators.append(swapped)
                REPLACED[swapped] = child
                replace_cell(owner, name, swapped)
            elif isinstance(child, Hashing) and child not in generators:
                child.layer = _choose_layer_id(places.get(id(child)), generators)
                generators.append(child)


def _choose_layer_id(place: str | None, generators: Sequence[Hashing]) -> int | str:
    """Return a dropout's RNG id: its index within its partition, or among the dropouts outside any ctx.Sum."""
    if place is None:
        return sum(isinstance(cell.layer, int) for cell in generators)
    return f"{place}.{sum(str(cell.layer).startswith(f'{place}.') for cell in generators)}"


def _get_drop_rate(cell: nn.Dropout) -> float:
    if getattr(cell, "p", None) is not None:
        return float(cell.p)
    return 1.0 - float(cell.keep_prob)


def replace_cell(owner: nn.Cell, name: str, cell: nn.Cell) -> None:
    """Replace a cell in its owner. Parameters keep their names."""
    fix_names(cell.get_parameters())
    if isinstance(owner, nn.SequentialCell):
        note_repeats(owner, name)
        owner[list(get_children(owner)).index(name)] = cell
    elif isinstance(owner, nn.CellList):
        owner[int(name)] = cell
    else:
        setattr(owner, name, cell)


def _swap_primitives(network: nn.Cell, makers: dict[Any, Maker]) -> None:
    for _, owner in list(network.cells_and_names()):
        for name, primitive in list(get_primitives(owner).items()):
            maker = makers.get(type(primitive))
            if maker is not None:
                del get_primitives(owner)[name]
                setattr(owner, name, PrimitiveReplacement(_replace_primitive(maker, primitive)))


def _replace_primitive(maker: Maker, primitive: Any) -> Callable[..., Any]:
    return maker(**{key: getattr(primitive, key) for key in signature(maker).parameters if hasattr(primitive, key)})


def replace_eager_operators(shared_generators: Sequence[Any]) -> None:
    """Replace the same primitives in uncompiled code, for the rest of the process."""
    PadV3.__call__ = pad_uncompiled
    for kind, call in _list_eager_calls(shared_generators):
        kind.__call__ = call


@contextmanager
def repeating_draws() -> Iterator[None]:
    """Let uncompiled random operators draw the same numbers in each such context."""
    with ExitStack() as stack:
        for kind, call in _list_eager_calls((HashDropoutOf(0), HashUniform(1), HashNormal(2))):
            stack.enter_context(patch.object(kind, "__call__", call))
        yield


def _list_eager_calls(generators: Sequence[Any]) -> Iterator[tuple[Any, Callable[..., Any]]]:
    for kind, maker in make_replacements(*generators).items():
        if kind is not PadV3:
            yield kind, lambda primitive, *args, maker=maker: _replace_primitive(maker, primitive)(*args)
