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


class Outbox:
    """A thread-safe queue of unacknowledged records."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._records: deque[Record] = deque()
        self._first = 1
        self.size = 0
        """The approximate memory of the records, in bytes."""

    def add(self, records: tuple[Record, ...]) -> None:
        """Keep records until they are acknowledged."""
        with self._lock:
            self._records.extend(records)
            self.size += sum(map(_measure, records))

    def after(self, last: int) -> Batch:
        """Drop the records up to number `last`, and return the next batch."""
        with self._lock:
            while self._records and self._first <= last:
                self.size -= _measure(self._records.popleft())
                self._first += 1
            batch: list[Record] = []
            characters = 0
            for record in islice(self._records, MAX_BATCH_RECORDS):
                characters += len(record.name)
                if batch and characters > MAX_BATCH_CHARACTERS:
                    break
                batch.append(record)
            return Batch(self._first + len(batch) - 1, tuple(batch), len(batch) == len(self._records))

    def __len__(self) -> int:
        with self._lock:
            return len(self._records)


def _measure(record: Record) -> int:
    return 200 + len(record.kind) + len(record.name) + len(str(record.name_parts))
