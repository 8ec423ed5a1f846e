"""Compilation of the cells that define `bprop` in a block that may call one of them more than once.

MindSpore 2.10 gives such calls one subgraph if their shapes are equal, and the backward pass then reads the last call's
output in place of the others'. So each call is compiled as `stop_gradient(construct(x)) + zeros(x)`, where the second
term has the custom gradient. All calls of that term have the same output, and adding it changes no bit.

Copying the cell is no remedy, because a loop or a helper function has one call site for all its calls.

The block runs as Python instead if such a cell calls `super()`, takes or returns a container other than a flat tuple of
outputs, or has more than eight inputs and outputs.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

import mindspore as ms
from mindspore import Tensor, nn, ops

from workers.compute.internals import autograd

MAX_VALUES = 8
"""The number of inputs and outputs that GradientCarrier takes."""
DISCRETE_TYPES = ms.bool_, ms.uint8, ms.int8, ms.int16, ms.int32, ms.int64
RECIPE_CELLS = frozenset({"Rotary", "SwapAxes"})
"""The recipes of earlier releases repeat these. Their gradients were right, or already wrong in the trace."""
add = ops.Add()
cast = ops.Cast()
less = ops.Less()
negate = ops.Neg()


class GradientCarrier(nn.Cell):  # type: ignore[misc]
    """Returns zeros, and has another cell's `bprop` as its gradient. It takes that cell's inputs and then its outputs.

    There are `count` inputs, and `length` is that of the returned tuple, or 0. Each value has its own argument: a
    compiled `bprop` cannot be variadic, and the compiler drops the items of a tuple that `construct` ignores.
    """

    def __init__(self, differentiate: Callable[..., Any]) -> None:
        super().__init__()
        self.differentiate = differentiate

    def construct(  # noqa: PLR0913
        self, count: int, length: int, a: Any, b: Any, c: Any, d: Any, e: Any, f: Any, g: Any, h: Any
    ) -> Any:
        """Return zeros like the other cell's output."""
        outputs = (a, b, c, d, e, f, g, h)[count:]
        if length == 0:
            return _make_zeros(outputs[0])
        return tuple([_make_zeros(item) for item in outputs[:length]])

    def bprop(  # noqa: PLR0913
        self, count: int, length: int, a: Any, b: Any, c: Any, d: Any, e: Any, f: Any, g: Any, h: Any, _: Any, dout: Any
    ) -> Any:
        """Return the gradients of the other cell's inputs."""
        values = a, b, c, d, e, f, g, h
        output = values[count] if length == 0 else values[count : count + length]
        return (None, None) + _pad(self.differentiate(*values[:count], output, dout))  # noqa: RUF005


@contextmanager
def noting_repeats(classes: set[type]) -> Iterator[None]:
    """Add the classes of the cells with `bprop` that a graph of the enclosed Python code would call more than once."""
    call = nn.Cell.__call__
    started = nn.Cell().create_time
    called: set[int] = set()

    def call_cell(cell: nn.Cell, /, *args: Any, **kwargs: Any) -> Any:
        if hasattr(cell, "bprop"):
            # The compiler may create one cell where Python creates one per call. `lazy_inline` merges equal cells.
            may_be_merged = cell.create_time >= started or hasattr(cell, "cell_init_args")
            key = id(type(cell) if may_be_merged else cell)
            if key in called:
                classes.add(type(cell))
            called.add(key)
        return call(cell, *args, **kwargs)

    with patch.object(nn.Cell, "__call__", call_cell):
        yield


@contextmanager
def separating_calls(classes: Collection[type]) -> Iterator[set[type]]:
    """Rewrite the cells of `classes` for the compiler. Yield the classes of all cells with `bprop` that it parses."""
    found: set[type] = set()
    with ExitStack() as restoring:

        def rewrite(cell: nn.Cell) -> None:
            if not hasattr(cell, "bprop"):
                return
            found.add(type(cell))
            if type(cell) in classes:
                restoring.callback(object.__setattr__, cell, "__class__", type(cell))
                object.__setattr__(cell, "__class__", _make_subclass(cell))

        with autograd.noting_parsed_cells(rewrite):
            yield found


def may_correct_later_steps(classes: Collection[type]) -> bool:
    """Return whether separating the calls of these classes may change results, although the trace stays the same."""
    return any(kind.__name__ not in RECIPE_CELLS for kind in classes)


def _make_subclass(cell: nn.Cell) -> type:
    """Return a class for this one cell, whose `construct` calls a GradientCarrier."""
    compute = cell.construct
    carrier = GradientCarrier(cell.bprop)

    def construct(self: nn.Cell, *inputs: Any) -> Any:
        output = compute(*inputs)
        if not isinstance(output, tuple):
            output = ops.stop_gradient(output)
            return _add_zeros(output, carrier(len(inputs), 0, *_pad((*inputs, output))))
        outputs = tuple([ops.stop_gradient(item) for item in output])
        zeros = carrier(len(inputs), len(outputs), *_pad(inputs + outputs))
        return tuple([_add_zeros(outputs[index], zeros[index]) for index in range(len(outputs))])

    hidden = property()  # reading it raises AttributeError
    return type(f"Separated{type(cell).__name__}", (type(cell),), {"construct": construct, "bprop": hidden})


def _pad(values: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return MAX_VALUES values. The compilation fails if there are more, or a container among them."""
    for item in values:
        if isinstance(item, (tuple, list, dict)):  # noqa: UP038 - MindSpore compiles no union
            raise TypeError("GradientCarrier takes no containers")
    return values + (None,) * (MAX_VALUES - len(values))


def _make_zeros(value: Tensor) -> Tensor:
    """Return negative zeros, whose addition keeps even a zero's sign. Constant folding would remove `zeros_like`."""
    return value if value.dtype in DISCRETE_TYPES else negate(cast(less(value, value), value.dtype))


def _add_zeros(value: Tensor, zeros: Tensor) -> Tensor:
    return value if value.dtype in DISCRETE_TYPES else add(value, zeros)
