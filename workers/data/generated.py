"""A GeneratorDataset without an index. Its first pass is kept in memory, and each later pass is compared with it.

Replaying the passes would be a guess, since calls such as `get_dataset_size` also consume one. All passes are compared
if one of them changes the generator's Python objects. Other generators get 5% of a rank's time.
"""

import copy
import inspect
import pickle
import time
from collections.abc import Iterable, Iterator
from itertools import zip_longest
from pathlib import Path
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.data.seeding import preserving_generators, seed_sample

MAX_GENERATED_BYTES = 256 << 20
ARRAY_BYTES = 256
"""The memory that an array takes apart from its elements."""
CHECK_SECONDS = 2.0
CHECK_SHARE = 0.05
"""The comparisons may take CHECK_SECONDS, and this share of the time since the first pass."""


class GeneratedRows:
    """The rows of a generator. Raises ProgramError if they are many, or if its second pass has others."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = copy.copy(dataset)
        self._dataset.parent = []
        self.has_state = False
        """Whether a pass is known to change the generator's objects. No pass is then skipped to save time."""
        self._began = time.monotonic()
        with preserving_generators():
            seed_sample(0)
            iterator = self._dataset.create_tuple_iterator(num_epochs=2, output_numpy=True)
            self._rows = list(_limit_size(iterator))
            if not self._has_same_rows(iterator):
                raise ProgramError(Reason.of("refused_generator"))
        self._passes = 2
        self._pass_seconds = (time.monotonic() - self._began) / 2
        self._check_seconds = 0.0

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, index: int) -> tuple[Any, ...]:
        return self._rows[index]

    def check_passes(self, count: int) -> None:
        """Raise ProgramError unless the first `count` passes have the same rows."""
        while self._passes < count and (self.has_state or self._has_time()):
            self.check_next_pass()

    def check_next_pass(self) -> None:
        """Run one more pass. Raise ProgramError if it has other rows."""
        began = time.monotonic()
        with preserving_generators():
            seed_sample(self._passes)
            is_same = self._has_same_rows(self._dataset.create_tuple_iterator(num_epochs=1, output_numpy=True))
        self._passes += 1
        self._check_seconds += time.monotonic() - began
        if not is_same:
            name = name_code(self._dataset.source)
            raise ProgramError(Reason.of("refused_generator_pass", name=name, number=self._passes))

    def _has_time(self) -> bool:
        allowed = CHECK_SECONDS + CHECK_SHARE * (time.monotonic() - self._began)
        return self._check_seconds + self._pass_seconds <= allowed

    def _has_same_rows(self, rows: Iterable[Any]) -> bool:
        again = (tuple(copy.deepcopy(row)) for row in rows)
        return all(pickle.dumps(one) == pickle.dumps(other) for one, other in zip_longest(self._rows, again))


def _limit_size(rows: Iterable[Any]) -> Iterator[tuple[Any, ...]]:
    size = 0
    for row in rows:
        size += sum(ARRAY_BYTES + getattr(value, "nbytes", 0) for value in row)
        if size > MAX_GENERATED_BYTES:
            raise ProgramError(Reason.of("refused_generator"))
        yield tuple(copy.deepcopy(row))


def name_code(item: Any) -> Reason:
    """Name a function, or the class of an object, with its line."""
    is_function = inspect.isfunction(item) or inspect.ismethod(item)
    name = item.__name__ if is_function else type(item).__name__
    functions = [item] if is_function else [*filter(inspect.isfunction, vars(type(item)).values())]
    if not functions:
        return Reason(name)
    code = functions[0].__code__
    where = Reason.of("elastic_line", file=Path(code.co_filename).name, line=code.co_firstlineno)
    return Reason.of("named_at", name=name, where=where)
