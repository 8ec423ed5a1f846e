"""Default collation, and the mapping of sample columns to network arguments.

Unnamed columns keep their order. Named columns are matched to the parameters of `construct`; the remaining column is
the label and comes last.
"""

import inspect
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.numerics.state import Array

NUMBERS = "biufcV"
"""The kinds of numpy types that a network can take; bfloat16 has the kind V."""


def get_argument_names(network: Any) -> tuple[str, ...]:
    """Return the names of the positional parameters of the network's `construct`."""
    construct = getattr(network, "construct", None)
    if construct is None:
        return ()
    plain = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    return tuple(name for name, each in inspect.signature(construct).parameters.items() if each.kind in plain)


def order_columns(parts: Mapping[str, Any], takes: Sequence[str], has_label: bool) -> tuple[Any, ...]:
    """Order named columns by the network's arguments, with the label last and unused string columns dropped.

    Raises ProgramError if the label is ambiguous.
    """
    named = [name for name in takes if name in parts]
    if not named:
        return tuple(parts.values())
    rest = [name for name, part in parts.items() if has_label and name not in named and not _is_text(part)]
    if named != list(takes[: len(named)]) or len(rest) > 1:
        raise ProgramError(Reason.of("refused_parts", parts=", ".join(parts), takes=", ".join(takes)))
    return tuple(parts[name] for name in (*named, *rest))


def _is_text(part: Any) -> bool:
    first = part[0] if isinstance(part, list) and part else part
    return isinstance(first, str | bytes) or getattr(first, "dtype", np.dtype(int)).kind in "OUS"


def stack(items: Sequence[Any], takes: Sequence[str], has_label: bool) -> tuple[Array, ...]:
    """Stack equally shaped samples column by column. This is the default `collate`."""
    if isinstance(items[0], Mapping):
        columns = order_columns({name: [item[name] for item in items] for name in items[0]}, takes, has_label)
    else:
        rows = [item if isinstance(item, tuple | list) else (item,) for item in items]
        columns = tuple([row[part] for row in rows] for part in range(len(rows[0])))
    return tuple(_stacked(column, place) for place, column in enumerate(columns))


def _stacked(column: Sequence[Any], place: int) -> Array:
    arrays = [np.asarray(value) for value in column]
    if arrays[0].dtype.kind not in NUMBERS:
        raise ProgramError(Reason.of("refused_part_kind", place=place, kind=_kind(column[0])))
    shapes = sorted({array.shape for array in arrays})
    if len(shapes) > 1:
        raise ProgramError(Reason.of("refused_part_shape", place=place, shapes=", ".join(map(str, shapes[:3]))))
    stacked = np.stack(arrays)
    return narrow_to_int32(stacked) if type(column[0]) is int else stacked


def narrow_to_int32(numbers: Array) -> Array:
    """Cast integers to int32, which MindSpore's losses expect, if they fit."""
    small = numbers.astype(np.int32)
    return small if np.array_equal(small, numbers) else numbers


def _kind(value: Any) -> str:
    return "text" if np.asarray(value).dtype.kind in "US" else f"a {type(value).__name__}"
