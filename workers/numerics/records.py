"""The micro-batch records of a step as arrays, so that a rank handles a thousand without an object for each.

Sums use float64 and the fixed tree order, so they do not depend on the number of ranks.
"""

import math
import struct
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain

import numpy as np
from msgspec import msgpack
from numpy.typing import NDArray

from workers.common.wire.headers import Header, MicroBatchRecord, PackedRecords
from workers.numerics.reduction import tree_sum_rows

Rows = NDArray[np.float64]
"""A row for each record: the columns below, and then a sum and a weight for each metric."""
MICRO_BATCH, SAMPLES, LOSS, WEIGHT, TOKENS, IDS = range(6)
METRICS = IDS + 4
"""The digest of the sample ids takes the bytes of four columns."""
CACHED_FORMS = 64
FormFields = tuple[tuple[str, ...], bool, tuple[int, ...]]
_FORM_FIELDS = msgpack.Decoder(FormFields)


@dataclass(frozen=True, slots=True)
class Form:
    """What the records in one `PackedRecords` have in common."""

    metrics: dict[str, int]
    """The column of each metric's sum."""
    has_tokens: bool
    non_finite_columns: tuple[int, ...]


def pack_records(records: Iterable[MicroBatchRecord]) -> tuple[PackedRecords, ...]:
    """Return a rank's records for its header."""
    by_form = defaultdict[FormFields, list[bytes]](list)
    for each in records:
        numbers = each.micro_batch, each.samples, each.loss, each.weight, each.tokens or 0
        row = struct.pack(f"5d32s{2 * len(each.metrics)}d", *numbers, each.ids, *chain(*each.metrics.values()))
        by_form[tuple(each.metrics), each.tokens is not None, each.non_finite_columns].append(row)
    return tuple(PackedRecords(msgpack.encode(form), b"".join(rows)) for form, rows in by_form.items())


@lru_cache(maxsize=CACHED_FORMS)
def _decode_form(data: bytes) -> Form:
    names, has_tokens, non_finite_columns = _FORM_FIELDS.decode(data)
    return Form({name: METRICS + 2 * index for index, name in enumerate(names)}, has_tokens, non_finite_columns)


class StepRecords:
    """The records of a step or an evaluation, in the order of their micro-batches."""

    def __init__(self, packed: Iterable[PackedRecords]) -> None:
        by_form = defaultdict[bytes, list[bytes]](list)
        for each in packed:
            by_form[each.form].append(each.rows)
        self._forms = [*map(_decode_form, by_form)]
        self._tables = [*map(_join_rows, self._forms, by_form.values())]
        self._rows = _merge([table[:, :METRICS] for table in self._tables] or [np.empty((0, METRICS))])
        totals: list[float] = tree_sum_rows(self._rows[:, :IDS]).tolist()
        self.samples = totals[SAMPLES]
        self.weight = totals[WEIGHT]
        self.mean_loss = _divide(totals[LOSS], self.weight)
        self.tokens = totals[TOKENS] if any(form.has_tokens for form in self._forms) else None
        """None if the program does not count them."""

    def __len__(self) -> int:
        return len(self._rows)

    @property
    def weights(self) -> Rows:
        """Each micro-batch's loss weight."""
        return self._rows[:, WEIGHT]

    @property
    def metric_names(self) -> set[str]:
        """The metrics that any micro-batch has."""
        return {name for form in self._forms for name in form.metrics}

    @property
    def non_finite_columns(self) -> frozenset[int]:
        """The columns in which any micro-batch has non-finite values. They are listed only under a loss scale."""
        return frozenset(column for form in self._forms for column in form.non_finite_columns)

    def find_non_finite(self, masked: set[int]) -> int:
        """Return the first micro-batch that has a non-finite value outside the `masked` columns."""
        pairs = zip(self._forms, self._tables, strict=True)
        tables = [table for form, table in pairs if not masked.issuperset(form.non_finite_columns)]
        return int(_merge([table[:, :IDS] for table in tables])[0, MICRO_BATCH])

    def list_losses(self) -> list[tuple[int, float, float]]:
        """Return each micro-batch's index, loss sum and loss weight."""
        rows = self._rows[:, [MICRO_BATCH, LOSS, WEIGHT]].tolist()
        return [(int(micro_batch), loss, weight) for micro_batch, loss, weight in rows]

    def pack_mean_losses(self) -> bytes:
        """Return each micro-batch's mean loss in float32, or its loss sum if it has no weight."""
        with np.errstate(all="ignore"):  # a loss that is too large becomes infinity
            means: Rows = self._rows[:, LOSS] / np.where(self.weights, self.weights, 1)
            return means.astype(np.float32).tobytes()

    def pack_sample_ids(self) -> bytes:
        """Return the same as `pack_sample_ids` in state.py, for the ledger."""
        indices = self._rows[:, MICRO_BATCH:SAMPLES].astype(">u4")
        return np.concatenate((indices.view(np.uint8), self._rows[:, IDS:].view(np.uint8)), axis=1).tobytes()

    def average_metrics(self) -> dict[str, float]:
        """Return each metric's weighted mean over the micro-batches that have it, sorted by name."""
        groups = defaultdict[tuple[int, ...], list[str]](list)
        for name in sorted(self.metric_names):
            groups[tuple(index for index, form in enumerate(self._forms) if name in form.metrics)].append(name)
        means: dict[str, float] = {}
        for holders, names in groups.items():
            totals = tree_sum_rows(_merge([self._select_metrics(index, names) for index in holders])).tolist()
            means.update(zip(names, map(_divide, totals[1::2], totals[2::2]), strict=True))
        return dict(sorted(means.items()))

    def list_metrics(self) -> list[dict[str, float]]:
        """Return the mean loss and the metrics of each micro-batch."""
        return [
            {name: _divide(*row[first : first + 2]) for name, first in ({"loss": LOSS} | form.metrics).items()}
            for form, table in zip(self._forms, self._tables, strict=True)
            for row in table.tolist()
        ]

    def _select_metrics(self, index: int, names: Sequence[str]) -> Rows:
        """Return a table's micro-batches, followed by the sums and weights of some metrics."""
        firsts = map(self._forms[index].metrics.__getitem__, names)
        return self._tables[index].take([MICRO_BATCH, *(first + half for first in firsts for half in (0, 1))], axis=1)


def collect_records(headers: Iterable[Header]) -> StepRecords:
    """Return the records of all members."""
    return StepRecords([packed for header in headers for packed in header.records])


def _join_rows(form: Form, parts: Sequence[bytes]) -> Rows:
    return np.frombuffer(b"".join(parts), np.float64).reshape(-1, METRICS + 2 * len(form.metrics))


def _merge(tables: Sequence[Rows]) -> Rows:
    """Concatenate rows, and sort them by micro-batch."""
    rows = np.concatenate(tables)
    return rows.take(rows[:, MICRO_BATCH].argsort(kind="stable"), axis=0)


def _divide(total: float, weight: float) -> float:
    return total / weight if weight else math.nan


NO_RECORDS = StepRecords(())
