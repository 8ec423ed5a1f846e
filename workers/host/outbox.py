"""A host's buffer of metrics, log lines and other records, with at-least-once delivery to the controller.

Records have sequence numbers. Requesting the records after a number acknowledges all up to that number.
"""

import threading
from collections import deque
from itertools import islice

from workers.common.wire.reports import Batch, Record

# Batch limits, chosen so that any batch fits in one frame.
MAX_BATCH_RECORDS = 5000
MAX_BATCH_CHARACTERS = 2_000_000
MAX_PENDING_BYTES = 256 << 20
"""Above this size of records that the controller has not collected, whoever adds more waits."""


class Outbox:
    """A thread-safe, bounded queue of unacknowledged records."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._is_closed = False
        self._records: deque[Record] = deque()
        self._first = 1
        self._size = 0
        """The approximate memory of the records, in bytes."""

    def add(self, records: tuple[Record, ...]) -> None:
        """Keep records until they are acknowledged, and wait while the outbox is full."""
        with self._changed:
            self._records.extend(records)
            self._size += sum(map(_measure, records))
            self._changed.wait_for(lambda: self._size <= MAX_PENDING_BYTES or self._is_closed)

    def close(self) -> None:
        """End all waits, because the rank has been terminated. The records can still be collected."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def after(self, last: int) -> Batch:
        """Drop the records up to number `last`, and return the next batch."""
        with self._changed:
            while self._records and self._first <= last:
                self._size -= _measure(self._records.popleft())
                self._first += 1
            self._changed.notify_all()
            batch: list[Record] = []
            characters = 0
            for record in islice(self._records, MAX_BATCH_RECORDS):
                characters += len(record.name)
                if batch and characters > MAX_BATCH_CHARACTERS:
                    break
                batch.append(record)
            return Batch(self._first + len(batch) - 1, tuple(batch), len(batch) == len(self._records))

    def __len__(self) -> int:
        with self._changed:
            return len(self._records)


def _measure(record: Record) -> int:
    return 200 + len(record.kind) + len(record.name) + len(str(record.name_parts))
