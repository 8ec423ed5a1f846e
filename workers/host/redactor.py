"""Masking of secret values in everything that a host reports about its rank.

Only free text is masked. A value such as "training" must not change the fields that the controller acts on.
"""

import json
from collections.abc import Iterable, Iterator
from urllib.parse import quote, unquote

from msgspec.structs import replace

from workers.common.messages.reason import Json, Reason, map_arguments, parts_of
from workers.common.redaction import MASK, USER_INFO
from workers.common.wire.reports import RankReport, Record

MIN_MASKED_BYTES = 4
"""Masking shorter strings would garble the logs."""
MIN_TRUNCATED_BYTES = 500
"""A text of this size may have been truncated in the middle of a value."""
TEXT_RECORDS = ("line", "resume", "rerun", "conformance", "transport", "note")
Span = tuple[int, int]


class Redactor:
    """Replaces secret values, their lines and their common encodings with a mask."""

    def __init__(self, values: Iterable[str] = ()) -> None:
        forms = {_encode(form) for value in values for form in _list_forms(value)}
        self._patterns = [form for form in forms if len(form) >= MIN_MASKED_BYTES]
        self.longest = max(map(len, self._patterns), default=0)
        """The size in bytes of the longest masked string."""

    def mask_bytes(self, data: bytes, *, is_truncated: bool = False) -> bytes:
        """Mask all values. With `is_truncated`, also mask a partial value at either end."""
        pieces = []
        done = 0
        for begin, end in sorted([*self._find_matches(data), *(self._find_fragments(data) if is_truncated else ())]):
            if begin >= done:
                pieces += [data[done:begin], MASK.encode()]
            done = max(done, end)
        return b"".join([*pieces, data[done:]])

    def find_safe_end(self, data: bytes) -> int:
        """Return how many bytes of an unfinished stream can be consumed without splitting a value."""
        safe = max(0, len(data) - self.longest)
        for begin, end in sorted(self._find_matches(data)):
            if begin < safe < end:
                safe = end
        return safe

    def mask_text(self, text: str) -> str:
        """Mask a text, and the arguments of a coded message."""
        if not self._patterns:
            return text
        data = _encode(text)
        masked = self.mask_bytes(data, is_truncated=len(data) >= MIN_TRUNCATED_BYTES).decode(errors="replace")
        parts = parts_of(text)
        return Reason(masked, self._mask_arguments(parts)) if parts else masked

    def mask_report(self, report: RankReport) -> RankReport:
        """Mask a report's failure, notes and other messages."""
        if not self._patterns:
            return report
        mask = self.mask_text
        failure = report.failure
        restored = report.restored
        standby = report.standby
        return replace(
            report,
            failure=failure and replace(failure, summary=mask(failure.summary), traceback=mask(failure.traceback)),
            restored=restored and replace(restored, skipped=tuple(map(mask, restored.skipped))),
            standby=standby and replace(standby, rank=self.mask_report(standby.rank)),
            notes=tuple(map(mask, report.notes)),
            trouble=mask(report.trouble),
        )

    def mask_record(self, record: Record) -> Record:
        """Mask the text of a log line or an event."""
        if record.kind not in TEXT_RECORDS:
            return record
        return replace(record, name=self.mask_text(record.name), name_parts=self._mask_arguments(record.name_parts))

    def _mask_arguments(self, parts: Json | None) -> Json | None:
        masked: Json | None = map_arguments(parts, lambda item: self.mask_text(item) if isinstance(item, str) else item)
        return masked

    def _find_matches(self, data: bytes) -> Iterator[Span]:
        for pattern in self._patterns:
            begin = -1
            while (begin := data.find(pattern, begin + 1)) >= 0:
                yield begin, begin + len(pattern)

    def _find_fragments(self, data: bytes) -> Iterator[Span]:
        head = data[: self.longest][::-1]
        for pattern in self._patterns:
            if size := _measure_overlap(head, pattern[::-1]):
                yield 0, size
            if size := _measure_overlap(data, pattern):
                yield len(data) - size, len(data)


def _encode(text: str) -> bytes:
    return text.encode("utf-8", "backslashreplace")


def _list_forms(value: str) -> Iterator[str]:
    """Yield the strings that reveal a value. Logs are read line by line, so each line counts."""
    value = value.strip()
    yield from (value, repr(value)[1:-1], repr(_encode(value))[2:-1], quote(_encode(value), safe=""))
    yield from (json.dumps(value, ensure_ascii=is_ascii)[1:-1] for is_ascii in (True, False))
    yield from (line.strip() for line in value.splitlines())
    for user_info in USER_INFO.findall(value):
        password = user_info.rpartition(":")[2]
        yield from (password, unquote(password))


def _measure_overlap(data: bytes, pattern: bytes) -> int:
    """Return the size of the longest end of `data` that is a start of `pattern`, or 0 if it is too short to mask."""
    begin = max(0, len(data) - len(pattern)) - 1
    while (begin := data.find(pattern[:MIN_MASKED_BYTES], begin + 1)) >= 0:
        if pattern.startswith(data[begin:]):
            return len(data) - begin
    return 0
