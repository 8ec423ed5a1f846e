"""Keeps a `collate` that mixes samples at random, as mixup does, from distorting evaluations.

An evaluation without a `collate` of its own inherits the program's, which may also pad or convert. If that is random,
each sample is collated with itself, which mixes nothing. If it is random even then, as with token masking, it is kept.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any

import numpy as np

from workers.common.messages.reason import Reason
from workers.data.feed import Feed, copy_sample
from workers.data.seeding import capture_generators, preserving_generators, seed_sample
from workers.program import Program

Collate = Callable[[Sequence[Any]], Any]
TRIALS = 32
"""The number of seeds tried on a function that draws random numbers. It may augment only some batches."""


class InheritedCollate:
    """The program's `collate`, as its evaluation uses it."""

    def __init__(self, program: Program, collate: Collate, batch: int) -> None:
        self._program = program
        self._collate = collate
        self._batch = batch

    def __call__(self, items: Sequence[Any]) -> Any:
        """Collate a batch."""
        return self.decision[0](items)

    @cached_property
    def decision(self) -> tuple[Collate, list[Reason]]:
        """The function that forms the batches, and a note if it is random. The first batch decides, on every rank."""
        assert self._program.evaluate is not None
        feed = Feed(self._program.evaluate.dataset, self._program, 0, training=False)
        with preserving_generators():
            items = feed.read_items(np.arange(min(self._batch, feed.length)), 0)
            if not _is_random(self._collate, items):
                return self._collate, []
            if self._can_unmix(items):
                return self._collate_unmixed, [Reason.of("note_collate_unmixed")]
        return self._collate, [Reason.of("note_collate_random")]

    @property
    def is_unmixed(self) -> bool:
        """Whether each sample is collated with itself."""
        return self.decision[0] is not self._collate

    def _can_unmix(self, items: list[Any]) -> bool:
        """Return whether samples that are collated separately have the batch's shapes, and are not random."""
        if len({tuple(_to_array(part).shape for part in _list_parts(item)) for item in items}) > 1:
            return False  # it pads, and each sample would get its own length
        try:
            unmixed = _list_columns(self._collate_unmixed(items))
            mixed = _list_columns(self._collate(copy_sample(items)))
            has_same_shapes = [column.shape for column in unmixed] == [column.shape for column in mixed]
            return has_same_shapes and not _is_random(self._collate_unmixed, items) and self._blends(items, unmixed)
        except MemoryError:  # the choice must not depend on free memory
            raise
        except Exception:  # noqa: BLE001 - it needs different samples, or a full batch
            return False

    def _blends(self, items: list[Any], unmixed: list[Any]) -> bool:
        """Return whether batches have new rows. A function that picks other samples as negatives only copies rows."""
        known = {row.tobytes() for column in unmixed for row in column}
        for seed in range(TRIALS):
            seed_sample(seed)
            columns = _list_columns(self._collate(copy_sample(items)))
            if any(row.tobytes() not in known for column in columns for row in column):
                return True
        return False

    def _collate_unmixed(self, items: Sequence[Any]) -> Any:
        batches = [self._collate(copy_sample([item, item])) for item in items]  # mixup may need an even number
        rows = [[column[0] for column in _list_columns(batch)] for batch in batches]
        columns = tuple(np.stack(column) for column in zip(*rows, strict=True))
        return dict(zip(batches[0], columns, strict=True)) if isinstance(batches[0], Mapping) else columns


def _list_parts(value: Any) -> list[Any]:
    if isinstance(value, Mapping):
        return list(value.values())
    return list(value) if isinstance(value, tuple | list) else [value]


def _list_columns(batch: Any) -> list[Any]:
    return [_to_array(column) for column in _list_parts(batch)]


def _to_array(value: Any) -> Any:
    """Return a comparable array, also for a ragged column or one of objects, which the network does not take."""
    try:
        array = np.asarray(value)
    except ValueError:
        return np.array([*map(repr, value)])
    return np.vectorize(repr, otypes=[str])(array) if array.dtype == object else array


def _is_random(collate: Collate, items: list[Any]) -> bool:
    """Return whether the batch depends on the seed, beyond rounding."""
    seed_sample(0)
    before = repr(capture_generators())
    first = _list_columns(collate(copy_sample(items)))
    has_drawn = repr(capture_generators()) != before
    for seed in range(1, TRIALS if has_drawn else 2):  # MindSpore's operators do not advance these generators
        seed_sample(seed)
        if not all(map(_are_close, first, _list_columns(collate(copy_sample(items))))):
            return True
    return False


def _are_close(one: Any, two: Any) -> bool:
    if one.shape != two.shape or one.dtype.kind != "f":
        return bool(np.array_equal(one, two))
    return bool(np.allclose(one, two, rtol=8 * float(np.finfo(one.dtype).eps) + 1e-6, atol=1e-7, equal_nan=True))
