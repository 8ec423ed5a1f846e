"""The rule for which errors concern a single record, and the account of the records that were skipped for them.

After a JSON syntax error, reading resumes only in JSON Lines: elsewhere, a nested object could be mistaken for a
record.
"""

from dataclasses import dataclass, field
from itertools import groupby
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, error_code, kinds_in
from workers.text.readers.record import Record

NEVER_SKIPPED = frozenset(
    {Code.TEXT_COLUMNS_COLLIDE, Code.TEXT_COLUMN_UNREAD, Code.TEXT_TEMPLATE_LIMIT, Code.TEXT_TEMPLATE_EXIT}
)
"""Mistakes in the options, and failures that depend on the machine: all nodes must skip the same records."""
MAX_LISTED_RANGES = 200


def is_bad_record(error: ProgramError) -> bool:
    """Return whether an error of parsing or rendering a record is that record's fault."""
    reason = Reason.from_error(error)
    names_record = bool(reason.parts and "where" in reason.parts["values"])
    return names_record and not kinds_in(reason) & NEVER_SKIPPED


@dataclass(slots=True)
class SkipCause:
    """The number of records with one error code, and the first one's message."""

    text: str
    parts: dict[str, Any] | None
    count: int = 0


@dataclass(slots=True)
class SkippedRecords:
    """The lines or rows of the skipped records by file name, and their causes by error code."""

    numbers: dict[str, list[int]] = field(default_factory=dict)
    binary_files: list[str] = field(default_factory=list)
    causes: dict[str, SkipCause] = field(default_factory=dict)

    @property
    def count(self) -> int:
        """The number of skipped records."""
        return sum(map(len, self.numbers.values()))

    def add(self, record: Record, error: ProgramError) -> None:
        """Count a skipped record."""
        reason = Reason.from_error(error)
        self.numbers.setdefault(record.file, []).append(record.number)
        if record.is_row and record.file not in self.binary_files:
            self.binary_files.append(record.file)
        self.causes.setdefault(error_code(reason.parts), SkipCause(str(reason), reason.parts)).count += 1

    def describe(self, total: int) -> list[Reason]:
        """Return a note with the count and the lines, and one for each cause."""
        if not self.numbers:
            return []
        causes = [
            Reason.of("text_skipped_cause", count=cause.count, why=Reason(cause.text, cause.parts))
            for cause in self.causes.values()
        ]
        return [Reason.of("text_skipped", count=self.count, total=total, places=self._list_places()), *causes]

    def _list_places(self) -> list[Reason]:
        places: list[Reason] = []
        capacity = MAX_LISTED_RANGES
        unlisted = 0
        for file, numbers in self.numbers.items():
            ranges = _find_ranges(numbers)
            listed = ranges[:capacity]
            unlisted += sum(map(len, ranges[capacity:]))
            capacity -= len(listed)
            if listed:
                code = "text_rows" if file in self.binary_files else "text_lines"
                places.append(Reason.of(code, file=file, numbers=", ".join(map(_format_range, listed))))
        return [*places, Reason.of("text_more_skipped", count=unlisted)] if unlisted else places


def _find_ranges(numbers: list[int]) -> list[list[int]]:
    """Return the runs of consecutive numbers."""
    runs = groupby(enumerate(sorted(set(numbers))), lambda item: item[1] - item[0])
    return [[number for _, number in run] for _, run in runs]


def _format_range(numbers: list[int]) -> str:
    return f"{numbers[0]}-{numbers[-1]}" if len(numbers) > 1 else str(numbers[0])
