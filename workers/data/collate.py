"""Default collation, and the mapping of sample columns to network arguments.

Unnamed columns keep their order. Named columns are matched to the parameters of `construct`; the remaining column is
the label and comes last. The columns after a skipped optional parameter are passed by keyword.
"""

import dis
import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.numerics.state import Array
from workers.program import Program

NUMBERS = "biufcV"
"""The kinds of numpy types that a network can take; bfloat16 has the kind V."""
LABEL_NAMES = frozenset({"label", "labels", "target", "targets", "y"})
"""The columns that are taken for the label without a note."""
Keywords = tuple[str, ...]
"""The keyword of each of the network's columns, or "" if it is positional. Empty if all are."""


@dataclass(frozen=True, slots=True)
class Signature:
    """The arguments that named columns are matched to."""

    positional: tuple[str, ...]
    keyword_only: tuple[str, ...]
    reads_kwargs: bool
    has_label: bool
    """Whether a separate loss takes the last column."""
    optional: frozenset[str]
    """The positional parameters that a call can skip."""

    @property
    def can_skip(self) -> bool:
        """Whether named columns may need keywords."""
        return not self.optional.isdisjoint(self.positional[:-1])


@dataclass(frozen=True, slots=True)
class Match:
    """How named columns are passed."""

    names: list[str]
    """The columns in the network's order, with the label last."""
    notes: list[Reason]
    keywords: Keywords = ()


@dataclass(frozen=True, slots=True)
class KeywordProgram(Program):
    """A program whose columns may skip parameters of its network."""

    read_keywords: Callable[[bool], Keywords] = lambda is_training: ()
    """Returns the keywords of the first batch of the training or the evaluation data, which it reads once."""


def find_keywords(program: Program, *, is_training: bool) -> Keywords:
    """Return the keywords with which the network gets the training or the evaluation data."""
    return program.read_keywords(is_training) if isinstance(program, KeywordProgram) else ()


def bind_keywords(network: Callable[..., Any], keywords: Keywords) -> Callable[..., Any]:
    """Return the network as a compilable function of its columns, of which an evaluation may withhold the last."""
    if not keywords:
        return network
    count = keywords.count("")

    def call(*columns: Any) -> Any:
        if len(columns) <= count:
            return network(*columns)
        return network(*columns[:count], **{keywords[place]: columns[place] for place in range(count, len(columns))})

    return call


def read_signature(network: Any, *, has_label: bool) -> Signature:
    """Return the parameters of the network's `construct`."""
    construct = getattr(network, "construct", None)
    parameters = [] if construct is None else list(inspect.signature(construct).parameters.values())
    kinds = inspect.Parameter

    def list_names(*wanted: object) -> tuple[str, ...]:
        return tuple(each.name for each in parameters if each.kind in wanted)

    reads_kwargs = any(_reads_variable(construct, name) for name in list_names(kinds.VAR_KEYWORD))
    positional = list_names(kinds.POSITIONAL_ONLY, kinds.POSITIONAL_OR_KEYWORD)
    defaults = frozenset(each.name for each in parameters if each.default is not kinds.empty)
    optional = defaults.intersection(list_names(kinds.POSITIONAL_OR_KEYWORD))
    return Signature(positional, list_names(kinds.KEYWORD_ONLY), reads_kwargs, has_label, optional)


def _reads_variable(function: Any, name: str) -> bool:
    code = getattr(inspect.unwrap(function), "__code__", None)
    if code is None:
        return True
    loaded = (each.argval for each in dis.get_instructions(code) if each.opname.startswith("LOAD_FAST"))
    return name in code.co_cellvars or any(name in (each if isinstance(each, tuple) else (each,)) for each in loaded)


def match_columns(columns: Mapping[str, Any], signature: Signature, *, is_training: bool) -> Match:
    """Match named columns to the network's parameters and the label, with notes about any guess.

    Raises ProgramError if the label is ambiguous, or if the network would miss a column that it takes by keyword.
    """
    takes = signature.positional
    named = [name for name in takes if name in columns]
    rest = [name for name, column in columns.items() if name not in named and not _is_text(column)]
    keywords = [name for name in rest if name in signature.keyword_only]
    label_count = 1 if signature.has_label else 0
    is_passed_in_order = not named and len(takes) >= len(rest) - label_count
    has_unmatched_inputs = len(rest) > label_count and not is_passed_in_order
    if signature.reads_kwargs and has_unmatched_inputs:
        keywords = keywords or rest
    if keywords:
        raise ProgramError(Reason.of("refused_keyword_columns", columns=", ".join(keywords)))
    arguments = {"parts": ", ".join(map(str, columns)), "takes": ", ".join(takes)}
    if not named:
        is_ambiguous = len(takes) > 1 or (signature.has_label and list(columns)[-1] not in LABEL_NAMES)
        notes = [Reason.of("note_columns_in_order", **arguments)] if is_ambiguous else []
        return Match(list(columns), notes)
    labels = rest if signature.has_label else []
    if not _is_unambiguous(named, labels, signature):
        raise ProgramError(Reason.of("refused_parts", **arguments))
    may_withhold_last = signature.has_label or not is_training  # an evaluation's `sums` take it too
    names = _move_label_last(named, signature) if may_withhold_last and not labels else [*named, *labels]
    is_label_guessed = signature.has_label and names[-1] not in LABEL_NAMES
    notes = [Reason.of("note_label_column", column=names[-1])] if is_label_guessed else []
    if unused := [str(name) for name in columns if name not in names]:
        notes.append(Reason.of("note_unused_columns", columns=", ".join(unused), takes=arguments["takes"]))
    return Match(names, notes, _list_keywords(names[: len(names) - label_count], takes))


def _is_unambiguous(named: Sequence[str], labels: Sequence[str], signature: Signature) -> bool:
    """Return whether at most one column remains for the label, and the named ones skip only optional parameters."""
    takes = signature.positional
    skipped = set(takes[: takes.index(named[-1])]).difference(named)
    # Beside a parameter such as `labels`, a column with another name is rather the skipped one, misspelled.
    may_be_misspelled = bool(skipped) and not LABEL_NAMES.issuperset(labels) and not LABEL_NAMES.isdisjoint(named)
    return len(labels) <= 1 and skipped <= signature.optional and not may_be_misspelled


def _move_label_last(names: list[str], signature: Signature) -> list[str]:
    """Return the names with an optional parameter such as `labels` at the end, unless the last is named like that."""
    labels = [name for name in names if name in LABEL_NAMES and name in signature.optional]
    if not labels or names[-1] in LABEL_NAMES:
        return names
    return [*(name for name in names if name != labels[-1]), labels[-1]]


def _list_keywords(inputs: Sequence[str], takes: Sequence[str]) -> Keywords:
    count = next((place for place, name in enumerate(inputs) if name != takes[place]), len(inputs))
    return ("",) * count + tuple(inputs[count:]) if count < len(inputs) else ()


def _is_text(part: Any) -> bool:
    first = part[0] if isinstance(part, list) and part else part
    return isinstance(first, str | bytes) or getattr(first, "dtype", np.dtype(int)).kind in "OUS"


def transpose(items: Sequence[Any]) -> Any:
    """Return samples as columns: a dict of lists if the samples are dicts, and otherwise a tuple of lists."""
    if isinstance(items[0], Mapping):
        return {name: [item[name] for item in items] for name in items[0]}
    rows = [item if isinstance(item, tuple | list) else (item,) for item in items]
    return tuple([row[part] for row in rows] for part in range(len(rows[0])))


def stack(columns: Sequence[Sequence[Any]]) -> tuple[Array, ...]:
    """Stack the equally shaped values of each column. This is the default `collate`."""
    return tuple(_stacked(column, place) for place, column in enumerate(columns))


def _stacked(column: Sequence[Any], place: int) -> Array:
    arrays = [np.asarray(value) for value in column]
    if arrays[0].dtype.kind not in NUMBERS:
        raise ProgramError(Reason.of("refused_part_kind", place=place, kind=_kind(column[0])))
    shapes = sorted({array.shape for array in arrays})
    if len(shapes) > 1:
        raise ProgramError(Reason.of("refused_part_shape", place=place, shapes=", ".join(map(str, shapes[:3]))))
    stacked = np.stack(arrays)
    # One source of a mixture may give Python's integers where another gives int32.
    is_promoted = arrays[0].dtype == np.int32 and stacked.dtype == np.int64 and int in map(type, column)
    return narrow_to_int32(stacked) if type(column[0]) is int or is_promoted else stacked


def narrow_to_int32(numbers: Array) -> Array:
    """Cast integers to int32, which MindSpore's losses expect, if they fit."""
    small = numbers.astype(np.int32)
    return small if np.array_equal(small, numbers) else numbers


def _kind(value: Any) -> str:
    return "text" if np.asarray(value).dtype.kind in "US" else f"a {type(value).__name__}"
