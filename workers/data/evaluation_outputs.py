"""The network's outputs for an evaluation's `metrics`: nested NumPy arrays, their encoding and their concatenation.

Outputs are arrays or None, within tuples, lists and dicts.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import msgspec
import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.numerics.state import Array

MAX_OUTPUT_BYTES = 2 << 30
"""The limit on the outputs and labels of a whole evaluation set, which one rank holds."""


@dataclass(frozen=True, slots=True)
class BatchOutputs:
    """What the metrics receive of one evaluation batch."""

    number: int
    part: str
    samples: int
    outputs: Any
    labels: Array
    loss: float | None
    """The mean of the program's loss. None if it is not evaluated, or has no weight."""

    @property
    def nbytes(self) -> int:
        """The size of the outputs and labels."""
        return sum(array.nbytes for array in _list_arrays((self.outputs, self.labels)))


class OutputStore:
    """The batches that a rank has evaluated."""

    def __init__(self) -> None:
        self.batches: list[BatchOutputs] = []
        self.nbytes = 0

    def add(self, batch: BatchOutputs) -> None:
        """Keep a batch. Raises ProgramError as soon as this rank's share exceeds the limit."""
        self.nbytes += batch.nbytes
        check_output_size(self.nbytes)
        self.batches.append(batch)


def check_output_size(nbytes: int) -> None:
    """Raise ProgramError if an evaluation's outputs and labels exceed the limit."""
    if nbytes > MAX_OUTPUT_BYTES:
        raise ProgramError(Reason.of("metric_outputs_too_large", size=-(-nbytes >> 20), most=MAX_OUTPUT_BYTES >> 20))


def map_leaves(convert: Callable[[Any], Any], value: Any) -> Any:
    """Return plain tuples, lists and dicts in which everything else but None is converted."""
    if isinstance(value, dict):
        return {key: map_leaves(convert, item) for key, item in value.items()}
    if isinstance(value, tuple | list):
        items = [map_leaves(convert, item) for item in value]
        return items if isinstance(value, list) else tuple(items)
    return None if value is None else convert(value)


def _list_arrays(value: Any) -> list[Array]:
    arrays: list[Array] = []
    map_leaves(arrays.append, value)
    return arrays


def remove_filler(batch: BatchOutputs, size: int) -> BatchOutputs:
    """Return a batch without the rows that have filled it to `size`. Raises ProgramError if they cannot be found."""

    def trim(array: Array) -> Array:
        if array.ndim == 0:
            return array
        if len(array) != size:
            raise ProgramError(Reason.of("metric_filled_batch", shape=str(array.shape), batch=size))
        return array[: batch.samples]

    return replace(batch, outputs=map_leaves(trim, batch.outputs), labels=trim(batch.labels))


def concatenate_batches(name: str, batches: Sequence[BatchOutputs]) -> tuple[Any, Any]:
    """Return a copy of the outputs and the labels of all batches, for the function `name`. Raises ProgramError."""
    values = [(batch.outputs, batch.labels) for batch in batches]
    structures = [map_leaves(lambda _: ..., value) for value in values]
    if other := next((each for each in structures if each != structures[0]), None):
        first, second = (repr(each[0]).replace("Ellipsis", "Tensor")[:200] for each in (structures[0], other))
        raise ProgramError(Reason.of("metric_structures_differ", name=repr(name), first=first, second=second))
    outputs, labels = _join(values, [batch.samples for batch in batches])
    return outputs, labels


def _join(values: Sequence[Any], samples: Sequence[int]) -> Any:
    first = values[0]
    if isinstance(first, dict):
        return {key: _join([value[key] for value in values], samples) for key in first}
    if isinstance(first, tuple | list):
        return type(first)(_join(items, samples) for items in zip(*values, strict=True))
    return None if first is None else _join_arrays(values, samples)


def _join_arrays(arrays: Sequence[Array], samples: Sequence[int]) -> Array | list[Array]:
    """Return one array, or a list of samples if their shapes differ, or a list of batches if rows are not samples."""
    has_sample_rows = all(array.shape[:1] == (count,) for array, count in zip(arrays, samples, strict=True))
    if not has_sample_rows:
        return [array.copy() for array in arrays]
    if len({array.shape[1:] for array in arrays}) > 1:
        return [row.copy() for array in arrays for row in array]
    return np.concatenate(arrays)


class _Node(msgspec.Struct, frozen=True, array_like=True):
    """An encoded value."""

    kind: str
    """A container, "none", or an array's dtype."""
    children: list["_Node"] = []
    keys: list[Any] = []
    shape: tuple[int, ...] = ()
    data: memoryview = memoryview(b"")


_EncodedBatch = tuple[int, str, int, _Node, float | None]


def encode_batches(batches: Iterable[BatchOutputs]) -> bytes:
    """Return batches as one message."""
    return msgspec.msgpack.encode(
        [(each.number, each.part, each.samples, _encode((each.outputs, each.labels)), each.loss) for each in batches]
    )


def decode_batches(message: memoryview) -> Iterator[BatchOutputs]:
    """Yield the batches of a message. Their arrays are views of it."""
    for number, part, samples, node, loss in msgspec.msgpack.decode(message, type=list[_EncodedBatch]):
        outputs, labels = _decode(node)
        yield BatchOutputs(number, part, samples, outputs, labels, loss)


def _encode(value: Any) -> _Node:
    if value is None:
        return _Node("none")
    if isinstance(value, dict):
        return _Node("dict", [*map(_encode, value.values())], [*value])
    if isinstance(value, tuple | list):
        return _Node(type(value).__name__, [*map(_encode, value)])
    return _Node(value.dtype.name, shape=value.shape, data=value.ravel().view(np.uint8).data)


def _decode(node: _Node) -> Any:
    children = [*map(_decode, node.children)]
    match node.kind:
        case "none":
            return None
        case "dict":
            return dict(zip(node.keys, children, strict=True))
        case "tuple":
            return tuple(children)
        case "list":
            return children
        case dtype:
            return np.frombuffer(node.data, dtype).reshape(node.shape)
