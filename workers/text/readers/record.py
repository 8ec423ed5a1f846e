"""A record of a data file with its source location, so that errors name the file, line and field."""

import math
import re
import reprlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, BinaryIO, Literal, Protocol

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason

MAX_RECORD_CHARACTERS = 64 << 20
METADATA = re.compile(r"(.*_)?(id|idx|index|uuid|source|url)|unnamed: \d+", re.IGNORECASE)
"""Fields that are never meant for the model."""
SURROGATE = re.compile("[\ud800-\udfff]")


class Source(Protocol):
    """What a reader needs of a file. A Path has both."""

    @property
    def name(self) -> str:
        """The name for messages, which ends with the file's extension."""

    def open(self, mode: Literal["rb"], /) -> BinaryIO:
        """Return a new, seekable stream."""


def locate(file: str, line: int) -> Reason:
    """Return a position in a text file as a message."""
    return Reason.of("text_line", file=file, line=line)


def is_missing(value: Any) -> bool:
    """Return whether a value is null, or the NaN that pandas writes for an empty cell."""
    return value is None or (isinstance(value, float) and math.isnan(value))


def find_field(fields: Mapping[str, Any], names: tuple[str, ...]) -> str | None:
    """Return the first of `names` whose value is not absent, null, blank or an empty list."""
    for name in names:
        value = fields.get(name)
        if not (is_missing(value) or value == [] or (isinstance(value, str) and not value.strip())):
            return name
    return None


class Record(dict[str, Any]):
    """The fields of one record. `number` is its first line or, with `is_row`, its row in a binary file."""

    def __init__(self, fields: Mapping[str, Any], file: str, number: int, is_row: bool = False) -> None:
        super().__init__(fields)
        self.file = file
        self.number = number
        self.is_row = is_row
        self.used: set[str] = set()
        """The fields that were read through `require`."""
        self.ignored: dict[str, Any] = {}
        """The values that a parser skipped, by their paths."""
        self.flags: dict[str, Any] = {}
        """The skipped values that may mark text as not to be trained on."""
        self.warnings: list[str] = []
        """Message codes, which are counted in file order once the record is tokenized."""
        self.renamed: dict[str, str] = {}
        """The column from which each renamed field came."""
        self.error: ProgramError | None = None
        """Why the record is bad. The records after it can still be read."""
        self.is_prose = False
        """Whether the bad record of a JSON file does not even start as an object."""
        self.is_formatted = False
        """Whether the record is a whole text, to which no chat template adds anything."""
        self.is_corrected = False
        """Whether release 0.3.0 accepted the record, but gave it other tokens or another loss mask."""
        self.is_corrected_since_0_4 = False
        """Whether release 0.4.0 may have trained on other tokens for the record."""
        self.joined: list[str] = []
        """The paths of synonymous fields whose contents were concatenated."""
        self.has_copied_answer = False
        """Whether the prompt contains the answer."""
        self.copied: list[str] = []
        """The prompt columns that are left out because they repeat the answer."""
        self.is_conversation = False
        """Whether the record is for a chat template, unlike plain text and token ids."""
        self.is_packed = False
        """Whether the record is a row of token ids with several documents."""
        self.is_legacy = False
        """Whether to read the records as release 0.6.0 did, so that a job of that release keeps its samples."""
        self.structs: dict[int, tuple[dict[str, Any], list[str]]] = {}
        """Each Parquet struct that had null fields, and their names, by its `id`."""
        self.removed_nulls: list[str] = []
        """Those of these fields that the model or a reward function would have got."""
        self.kept_nulls: list[str] = []
        """The null fields that the model gets."""
        self.whole_floats: list[str] = []
        """The fields with a value such as 5.0 that the model gets."""
        self.converted_dates: list[str] = []
        """The fields with a timestamp that the model gets, and that may have been a string."""

    @classmethod
    def of_error(cls, error: ProgramError, file: str, line: int) -> "Record":
        """Return the placeholder of a line that could not be parsed."""
        record = cls({}, file, line)
        record.error = error
        return record

    @property
    def location(self) -> Reason:
        """The file and the line or row, counted from 1."""
        return Reason.of("text_row", file=self.file, row=self.number) if self.is_row else locate(self.file, self.number)

    def require(self, field: str) -> Any:
        """Return a field's value. Raise ProgramError if it is absent or null."""
        if is_missing(self.get(field)):
            raise ProgramError(Reason.of("text_missing", where=self.location, field=field, found=self.list_fields()))
        self.used.add(field)
        return self[field]

    def text(self, field: str) -> str:
        """Return a required field as a string. Numbers and booleans are converted."""
        return self.convert_text(field, self.require(field))

    def convert_text(self, field: str, value: Any) -> str:
        """Return a possibly nested field's value as a string that a tokenizer accepts."""
        if is_missing(value) or not isinstance(value, str | int | float):
            raise self.reject(field, value, Reason.of("text_expects_string"))
        text = str(value)
        match = None if text.isascii() else SURROGATE.search(text)
        if match:
            raise ProgramError(Reason.of("text_surrogate", where=self.location, field=field, value=ascii(match[0])))
        return text

    def reject(self, field: str, value: Any, expected: str) -> ProgramError:
        """Return the error for an invalid field value."""
        shown = "null" if value is None else reprlib.repr(value)
        return ProgramError(Reason.of("text_field", where=self.location, field=field, value=shown, expected=expected))

    def list_fields(self) -> str:
        """Return the first field names, for messages."""
        return f"[{', '.join(map(reprlib.repr, list(self)[:12]))}]"


def _is_unparsed(record: Record) -> bool:
    return bool(record.error) and not record.is_row


def slice_records(records: Iterable[Record], start: int, stop: int | None) -> Iterator[Record]:
    """Yield a range of records, and the unparsable lines before its end. These are not counted."""
    index = 0
    for record in records:
        if index >= start or _is_unparsed(record):
            yield record
        index += not _is_unparsed(record)
        if index == stop:
            return


def count_parsed(records: Iterable[Record], limit: int | None) -> int:
    """Return the number of records as `slice_records` counts them, up to `limit`.

    Raises ProgramError if no line can be parsed, because a slice would pass over the file without reporting it.
    """
    count = 0
    error = None
    for record in slice_records(records, 0, limit):
        count += not _is_unparsed(record)
        error = error or record.error
    if error and not count:
        raise error
    return count
