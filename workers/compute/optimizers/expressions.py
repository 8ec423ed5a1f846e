"""Hashing of symbolic tensor expressions (value numbering), to compare sharded and unsharded optimizer updates.

Equal digests mean equal computations. The digest of an elementwise operator omits shapes, so it is the same for a
tensor and for its slices. The digest of every other operator, including an unknown one, contains the shapes of its
inputs.
"""

import hashlib
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from math import prod

from workers.compute.optimizers.primitives import FILLS, RESHAPES, SUMS, is_elementwise

Shape = tuple[int, ...] | None
"""None for a value that is not a tensor."""


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class Expression:
    """A value, as a function of the gradients and of the state before the update."""

    digest: bytes
    shape: Shape = None
    inputs: tuple["Expression", ...] = ()
    variable: str = ""
    """For a leaf: the name of the parameter whose value or gradient it is."""
    slices: frozenset[str] = frozenset()
    """The `ctx.slice` slices whose elements it reads, other than through a sum over all elements."""
    summands: Counter[bytes] | None = None
    """For a sum over all elements: the number of elements that each operand contributes."""
    mixes_slice: bool = False
    """Whether an operator that is not elementwise is applied to a slice."""
    operator: "Operator | None" = None


@dataclass(frozen=True, slots=True)
class Operator:
    """An operator of a graph, with the type and shape of its result."""

    name: str
    attributes: bytes = b""
    dtype: int = 0
    shape: Shape = None


def digest_of(*parts: object) -> bytes:
    """Hash values by their representation."""
    return hashlib.blake2b(repr(parts).encode(), digest_size=16).digest()


def apply_operator(operator: Operator, inputs: Sequence[Expression]) -> Expression:
    """Return the expression for the result of an operator."""
    name = operator.name
    shape = operator.shape
    if name in RESHAPES and (inputs[0].shape == shape or _is_scalar(inputs[0].shape)):
        return replace(inputs[0], shape=shape)
    slices = frozenset[str]().union(*(item.slices for item in inputs))
    shapes = None if name in FILLS or is_elementwise(name) else [item.shape for item in inputs]
    mixes_slice = bool(slices and shapes) or any(item.mixes_slice for item in inputs)
    if summands := _count_summands(operator, inputs):
        digest = digest_of(operator.dtype, sorted(summands.items()))
        slices = frozenset()
    else:
        values = inputs[1:] if name in FILLS else inputs  # the first input of a fill is its shape
        operands = [item.digest for item in values]
        digest = digest_of(name, operator.attributes, operator.dtype, shapes, operands)
    return Expression(digest, shape, tuple(inputs), "", slices, summands, mixes_slice, operator)


def merge_branches(condition: Expression, if_true: Expression, if_false: Expression) -> Expression:
    """Return a conditional value in normal form: `f(a) if c else f(b)` becomes `f(a if c else b)`.

    The compiler copies the code after a condition into both branches for some parameters and not for others.
    """

    @cache
    def merge(first: Expression, second: Expression) -> Expression:
        if (first.digest, first.slices) == (second.digest, second.slices):
            return first
        has_same_shapes = [item.shape for item in first.inputs] == [item.shape for item in second.inputs]
        if first.operator is not None and first.operator == second.operator and has_same_shapes:
            merged_inputs = [*map(merge, first.inputs, second.inputs)]
            return replace(apply_operator(first.operator, merged_inputs), shape=first.shape)
        return apply_operator(Operator("Select", shape=first.shape), (condition, first, second))

    return merge(if_true, if_false)


def _is_scalar(shape: Shape) -> bool:
    return shape is not None and prod(shape) == 1


def _count_summands(operator: Operator, inputs: Sequence[Expression]) -> Counter[bytes] | None:
    """Flatten nested sums, so that a global norm over all slices equals the norm over the whole tensors."""
    if not _is_scalar(operator.shape):
        return None
    if operator.name in SUMS and inputs[0].shape is not None and len(inputs[0].slices) <= 1:
        return Counter({inputs[0].digest: prod(inputs[0].shape)})
    operands = inputs[0].inputs if operator.name == "AddN" and inputs[0].shape is None else inputs
    if operator.name not in ("Add", "AddN") or not any(item.summands for item in operands):
        return None
    total: Counter[bytes] = Counter()
    for item in operands:
        total.update(item.summands or [item.digest])
    return total


def find_variables(expression: Expression) -> Iterator[str]:
    """Yield the names of the parameters whose values or gradients an expression reads."""
    pending = [expression]
    seen = {expression}
    while pending:
        current = pending.pop()
        if current.variable:
            yield current.variable
        pending += [item for item in current.inputs if item not in seen]
        seen.update(current.inputs)
