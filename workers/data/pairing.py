"""Gives the same random numbers to equal operators on different columns, such as flips of an image and its mask.

MindSpore starts all operators from the global seed, so they agree if their map() calls have the same number of workers.
Muster otherwise seeds each call separately (compute/internals/transforms.py). Copies of one image are contrastive
views, and stay independent.
"""

import random
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import mindspore.dataset as ds
import numpy as np
from mindspore.dataset import transforms, vision
from mindspore.dataset.engine import datasets as operations

from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.data.seeding import preserving_generators, seed_sample

Operator = Callable[..., Any]
Operators = dict[int, list[Operator]]
"""The operators that replace those of a map() call, by the call's id."""
RowReader = Callable[[Any, Operators], object]
Columns = tuple[str, ...]
ANNOTATION = re.compile(r"mask|label|seg|target|depth|annot|(?<![a-z])gt(?![a-z])", re.IGNORECASE)
RANDOM_NAMES = ("Rand", "AutoAugment", "TrivialAugment", "UniformAugment", "CutOut")
"""The prefixes of MindSpore's random operators. Their `random` attribute is unreliable."""


@dataclass(frozen=True, slots=True)
class Use:
    """A random operator in a map() call."""

    call: Any
    place: int
    kind: str
    columns: Columns


class SharedDraw:
    """Makes later operators of a row draw the random numbers that the first one drew."""

    def __init__(self) -> None:
        self._state = random.getstate()

    def lead(self, operator: Operator) -> Operator:
        """Wrap the first operator."""

        def call(*values: Any) -> Any:
            self._state = random.getstate()
            return operator(*values)

        return call

    def follow(self, operator: Operator) -> Operator:
        """Wrap a later operator."""

        def call(*values: Any) -> Any:
            state = random.getstate()
            random.setstate(self._state)
            try:
                return operator(*values)
            finally:
                random.setstate(state)

        return call


def pair_operators(root: Any, read_row: RowReader) -> tuple[Operators, list[Reason]]:
    """Return the operators of each map() that has a paired one, and notes about equal operators."""
    paired: Operators = {}
    notes = []
    for branch, uses in _list_branches(root):
        groups = _group_uses(uses)
        inputs = _record_inputs(branch, uses, read_row) if groups else {}
        for group in groups:
            code = _decide_pairing(group, inputs)
            columns = ", ".join("+".join(use.columns) for use in group)
            notes.append(Reason.of(code, operator=group[0].kind, columns=columns))
            if code == Code.NOTE_PAIRED_OPERATORS:
                _share_draw(group, paired)
    return paired, list(dict.fromkeys(notes))


def _decide_pairing(group: Sequence[Use], inputs: dict[Columns, list[Any]]) -> str:
    """Return the code of the note that says whether equal operators share a draw."""
    first, *others = (inputs[use.columns] for use in group)
    are_copies = all(len(each) == len(first) and all(map(np.array_equal, first, each)) for each in others)
    if are_copies and not any(ANNOTATION.search(name) for use in group for name in use.columns):
        return "note_independent_views"
    return Code.NOTE_PAIRED_OPERATORS if _agree_in_mindspore(group) else "note_unpaired_operators"


def _share_draw(group: Sequence[Use], paired: Operators) -> None:
    draw = SharedDraw()
    for use in group:
        operators = paired.setdefault(id(use.call), flatten_operators(use.call.operations))
        wrap = draw.lead if use is group[0] else draw.follow
        operators[use.place] = wrap(operators[use.place])


def _record_inputs(branch: Any, uses: Sequence[Use], read_row: RowReader) -> dict[Columns, list[Any]]:
    """Return the values with which each column of the first row enters its first random operator."""
    inputs: dict[Columns, list[Any]] = {}

    def record(columns: Columns, operator: Operator, *values: Any) -> Any:
        inputs.setdefault(columns, [np.array(value) for value in values])
        return operator(*values)

    recording: Operators = {}
    for use in uses:
        operators = recording.setdefault(id(use.call), flatten_operators(use.call.operations))
        operators[use.place] = partial(record, use.columns, operators[use.place])
    with preserving_generators():
        seed_sample(0)
        read_row(branch, recording)
    return inputs


def _group_uses(uses: Sequence[Use]) -> list[list[Use]]:
    """Return the n-th uses of one kind of operator on several columns, in the order in which a row meets them."""
    groups: dict[tuple[str, int], list[Use]] = defaultdict(list)
    seen: Counter[tuple[str, Columns]] = Counter()
    for use in uses:
        groups[use.kind, seen[use.kind, use.columns]].append(use)
        seen[use.kind, use.columns] += 1
    return [group for group in groups.values() if len(group) > 1]


def _list_branches(root: Any) -> Iterator[tuple[Any, list[Use]]]:
    """Yield the pipeline and each input of a concat(), with the random operators that all its rows meet."""
    concats: list[Any] = []
    yield root, _list_uses(root, concats)
    for concat in concats:
        for child in concat.children:
            yield from _list_branches(child)


def _list_uses(dataset: Any, concats: list[Any]) -> list[Use]:
    """Return the random operators above any concat(), which is collected. Columns have their final names."""
    if isinstance(dataset, operations.ConcatDataset):
        concats.append(dataset)
        return []
    uses = [use for child in dataset.children for use in _list_uses(child, concats)]
    renamed = {}
    if isinstance(dataset, operations.RenameDataset):
        renamed = dict(zip(dataset.input_column_names, dataset.output_column_names, strict=True))
    elif isinstance(dataset, operations.MapDataset):
        places = [(place, each) for place, each in enumerate(flatten_operators(dataset.operations)) if _is_random(each)]
        if not places and not uses:
            return []
        columns = tuple(dataset.input_columns or dataset.children[0].get_col_names()[:1])
        uses += [Use(dataset, place, _name_kind(operator), columns) for place, operator in places]
        if len(columns) == len(dataset.output_columns):
            renamed = dict(zip(columns, dataset.output_columns, strict=True))
    return [replace(use, columns=tuple(renamed.get(name, name) for name in use.columns)) for use in uses]


def _name_kind(operator: Operator) -> str:
    """Return a name that operators share if they make the same draw, as a crop with and without boxes does."""
    name = type(operator).__name__.removesuffix("WithBBox")
    inner = getattr(operator, "transforms", None)
    if not isinstance(inner, list | tuple):
        return name
    random_kinds = [_name_kind(each) for each in flatten_operators(inner) if _is_random(each)]
    return f"{name}({', '.join(random_kinds)})" if random_kinds else name


def flatten_operators(operators: Iterable[Operator]) -> list[Operator]:
    """Return the operators with each Compose replaced by its members."""
    flat = []
    for operator in operators:
        flat += flatten_operators(operator.transforms) if isinstance(operator, transforms.Compose) else [operator]
    return flat


def _is_random(operator: Operator) -> bool:
    kind = type(operator)
    return kind.__module__.startswith("mindspore.") and kind.__name__.startswith(RANDOM_NAMES)


def _agree_in_mindspore(uses: Sequence[Use]) -> bool:
    """Return whether the calls have the same number of workers, and no PIL images, whose operators share one RNG."""
    workers = {use.call.num_parallel_workers or ds.config.get_num_parallel_workers() for use in uses}
    operators = (operator for use in uses for operator in flatten_operators(use.call.operations))
    has_pil = any(isinstance(each, vision.ToPIL) or getattr(each, "to_pil", False) for each in operators)
    return len(workers) == 1 and not has_pil
