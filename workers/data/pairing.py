"""Gives the same random numbers to equal operators on different columns, such as flips of an image and its mask.

MindSpore starts all operators from the global seed, so they agree if their map() calls have the same number of workers.
Muster otherwise seeds each call separately (compute/internals/transforms.py).
"""

import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import mindspore.dataset as ds
from mindspore.dataset import transforms, vision
from mindspore.dataset.engine import datasets as operations

from workers.common.messages.reason import Reason

Operator = Callable[..., Any]
RANDOM_NAMES = ("Rand", "AutoAugment", "TrivialAugment", "UniformAugment", "CutOut")
"""The prefixes of MindSpore's random operators. Their `random` attribute is unreliable."""


@dataclass(frozen=True, slots=True)
class Use:
    """A random operator in a map() call."""

    call: Any
    place: int
    kind: str
    column: str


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


def pair_operators(root: Any) -> tuple[dict[int, list[Operator]], list[Reason]]:
    """Return the operators of each map() that has a paired one, by the id of the call, and notes about the pairs."""
    paired: dict[int, list[Operator]] = {}
    notes = []
    for uses in _group_uses(root):
        arguments = {"operator": uses[0].kind, "columns": ", ".join(use.column for use in uses)}
        if not _agree_in_mindspore(uses):
            notes.append(Reason.of("note_unpaired_operators", **arguments))
            continue
        notes.append(Reason.of("note_paired_operators", **arguments))
        draw = SharedDraw()
        for use in uses:
            operators = paired.setdefault(id(use.call), _flatten(use.call.operations))
            wrap = draw.lead if use is uses[0] else draw.follow
            operators[use.place] = wrap(operators[use.place])
    return paired, list(dict.fromkeys(notes))


def _group_uses(root: Any) -> Iterator[list[Use]]:
    """Yield the n-th uses of one kind of operator on several columns, in the order in which a row meets them."""
    groups: dict[tuple[str, int], list[Use]] = defaultdict(list)
    seen = Counter[tuple[str, str]]()
    concats: list[Any] = []
    for use in _list_uses(root, concats):
        groups[use.kind, seen[use.kind, use.column]].append(use)
        seen[use.kind, use.column] += 1
    yield from (uses for uses in groups.values() if len(uses) > 1)
    for concat in concats:
        for child in concat.children:
            yield from _group_uses(child)


def _list_uses(dataset: Any, concats: list[Any]) -> Iterator[Use]:
    """Yield the random operators that every row meets, and collect the concat() operations, where rows part ways."""
    if isinstance(dataset, operations.ConcatDataset):
        concats.append(dataset)
        return
    for child in dataset.children:
        yield from _list_uses(child, concats)
    if isinstance(dataset, operations.MapDataset):
        for place, operator in enumerate(_flatten(dataset.operations)):
            if _is_random(operator):
                yield Use(dataset, place, type(operator).__name__, _name_column(dataset))


def _name_column(call: Any) -> str:
    """Return the columns of a map() call by their first names, since a renamed column is still the same."""
    names = list(call.input_columns or call.children[0].get_col_names()[:1])
    below = call.children[0]
    while len(below.children) == 1:
        if isinstance(below, operations.RenameDataset):
            renamed = dict(zip(below.output_column_names, below.input_column_names, strict=True))
        elif isinstance(below, operations.MapDataset) and len(below.input_columns) == len(below.output_columns):
            renamed = dict(zip(below.output_columns, below.input_columns, strict=True))
        else:
            renamed = {}
        names = [renamed.get(name, name) for name in names]
        below = below.children[0]
    return "+".join(names)


def _flatten(operators: Iterable[Operator]) -> list[Operator]:
    flat = []
    for operator in operators:
        flat += _flatten(operator.transforms) if isinstance(operator, transforms.Compose) else [operator]
    return flat


def _is_random(operator: Operator) -> bool:
    kind = type(operator)
    return kind.__module__.startswith("mindspore.") and kind.__name__.startswith(RANDOM_NAMES)


def _agree_in_mindspore(uses: Sequence[Use]) -> bool:
    """Return whether the calls have the same number of workers, and no PIL images, whose operators share one RNG."""
    workers = {use.call.num_parallel_workers or ds.config.get_num_parallel_workers() for use in uses}
    operators = (operator for use in uses for operator in _flatten(use.call.operations))
    has_pil = any(isinstance(each, vision.ToPIL) or getattr(each, "to_pil", False) for each in operators)
    return len(workers) == 1 and not has_pil
