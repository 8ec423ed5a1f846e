"""The division of an evaluation dataset into numbered batches, none of which spans two of its parts."""

import math
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from typing import Any

import numpy as np

from workers.common.wire.protocol import Monitor
from workers.data.mixture import NamedParts
from workers.numerics.metrics import EVALUATION_PREFIX
from workers.numerics.policies.early_stopping import resolve_metric
from workers.numerics.sampling import Ids
from workers.program import Evaluation, refuse_name

PREFETCH_SAMPLES = 128
"""How far a rank announces its evaluation samples ahead of the batch that it computes."""


class EvaluationBatches:
    """Each part's consecutive batches, of which the last may be short. Any other dataset is one part named ""."""

    def __init__(self, dataset: Any, length: int, size: int) -> None:
        self.size = size
        self._parts = list((_find_parts(dataset) or {"": range(length)}).items())
        counts = (math.ceil(len(samples) / size) for _, samples in self._parts)
        *self._first_numbers, self.count = accumulate(counts, initial=0)

    def find_part(self, number: int) -> tuple[str, range]:
        """Return the name and the samples of a batch's part."""
        return self._parts[bisect_right(self._first_numbers, number) - 1]

    def list_ids(self, number: int) -> Ids:
        """Return a batch's sample ids."""
        index = bisect_right(self._first_numbers, number) - 1
        _, samples = self._parts[index]
        begin = samples.start + (number - self._first_numbers[index]) * self.size
        return np.arange(begin, min(begin + self.size, samples.stop), dtype=np.int64)

    def is_short(self, number: int) -> bool:
        """Return whether a batch is incomplete. An undivided dataset that fits one batch defines its own size."""
        name, samples = self.find_part(number)
        return len(self.list_ids(number)) < self.size and (bool(name) or len(samples) > self.size)

    def select_each_size(self) -> list[int]:
        """Return the first and the last batch, and one of each other size."""
        numbers = {0, self.count - 1}
        sizes = {len(self.list_ids(number)) for number in numbers}
        part_ends = [following - 1 for following in self._first_numbers[1:]]
        for number in (*self._first_numbers, *part_ends):
            if (size := len(self.list_ids(number))) not in sizes:
                sizes.add(size)
                numbers.add(number)
        return sorted(numbers)

    def prefetch_ahead(self, numbers: Sequence[int], announce: Callable[[Ids], None]) -> Iterator[int]:
        """Yield these batch numbers, each after announcing its samples and those of the next ones."""
        ahead = math.ceil(PREFETCH_SAMPLES / self.size)
        announced = 0
        for index, number in enumerate(numbers):
            for following in numbers[announced : index + ahead + 1]:
                announce(self.list_ids(following))
                announced += 1
            yield number


def check_metric_names(evaluation: Evaluation | None, monitor: Monitor | None) -> None:
    """Raise ProgramError if a part makes a name invalid, or if no metric can have the monitored name."""
    names = [] if evaluation is None else list_metric_names(evaluation)
    if monitor is not None and (evaluation is None or not list_monitored_metrics(monitor, evaluation)):
        resolve_metric(monitor, names)


def list_metric_names(evaluation: Evaluation) -> list[str]:
    """Return the names that an evaluation declares. Raises ProgramError if a part makes one invalid."""
    names = add_part_names([*dict.fromkeys((*evaluation.names, *(evaluation.metrics or ())))], evaluation.dataset)
    for name in names:
        refuse_name(name)
    return [EVALUATION_PREFIX + name for name in names]


def list_monitored_metrics(monitor: Monitor, evaluation: Evaluation) -> list[str]:
    """Return those of the evaluation's `metrics` whose result may include the monitored value."""
    wanted = f"{monitor.metric}/"
    return [name for name in evaluation.metrics or () if wanted.startswith((f"{name}/", f"{EVALUATION_PREFIX}{name}/"))]


def add_part_names(names: Sequence[str], dataset: Any) -> list[str]:
    """Return the names of metrics, followed by their names over each named part of a dataset."""
    return [*names, *(name_part_metric(name, part) for name in names for part in _find_parts(dataset))]


def name_part_metric(name: str, part: str) -> str:
    """Return the name of a metric over one part."""
    return f"{name}/{part}"


def _find_parts(dataset: Any) -> dict[str, range]:
    return dataset.parts if isinstance(dataset, NamedParts) else {}
