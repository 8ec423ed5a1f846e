"""Incremental parsing of JSON Lines, concatenated JSON objects and JSON arrays of objects."""

import json
import re
import reprlib
from collections.abc import Iterator

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kind_of
from workers.text.readers.decoding import is_oversized, read_chunks, reject_size
from workers.text.readers.record import Record, Source, locate

CONTENT = re.compile(r"[^\s,\ufeff\x1a]")
"""The end of a separator. Concatenated files have byte-order marks and DOS end-of-file marks between records."""
LINE_AND_NEXT = re.compile(r"(?P<line>[^\n]*)\n(?:[^\S\n]*\n)*(?P<indent>[^\S\n]*)\S")
"""The rest of a line, and the indentation of the next line that is not blank."""
BLOCK = re.compile(r"[^\n]*(\n[\s}\]][^\n]*)*")
"""The rest of a line, and the following lines that are indented or close a bracket."""
STRUCTURE = re.compile(r'\\["\\]|\\\Z|["{}\[\]\n]')
"""What decides where a value ends: quotes and their escapes, brackets and line ends."""
NESTING = {"{": 1, "[": 1, "}": -1, "]": -1}
DECODER = json.JSONDecoder()
MAX_LITERAL_CHARACTERS = 16
"""A syntax error this close to the end of the buffer may be an incomplete literal or escape sequence."""


def read_json(path: Source, first_line: int = 1, *, keeps_invalid: bool = False) -> Iterator[Record]:
    """Yield the objects at the top level of a file, and those in its top-level arrays."""
    stream = JsonStream(path.name, read_chunks(path, first_line=first_line, keeps_invalid=keeps_invalid), first_line)
    in_array = False
    while character := stream.peek():
        if character == ("]" if in_array else "["):
            in_array = not in_array
            stream.advance(stream.position + 1)
        else:
            record = stream.read_record(in_array=in_array)
            record.is_prose = character != "{" and not in_array
            yield record
            if stream.is_at_oversized_value:  # after the yield: a caller that skips no records need not read on
                stream.skip_value(in_array=in_array)
    if in_array:
        raise ProgramError(Reason.of("text_json_unclosed", where=stream.location))


def is_mostly_prose(start: str, *, is_whole: bool) -> bool:
    """Return whether a text that starts like JSON has at least as many lines or characters of prose as of records."""
    sizes: dict[str, list[int]] = {"record": [], "damaged": [], "prose": []}
    position = 0
    while match := CONTENT.search(start, position):
        kind, position = _classify_block(start, match.start(), is_whole)
        sizes[kind].append(position - match.start())
    records = sizes["record"]
    prose = sizes["prose"] if records else sizes["prose"] + sizes["damaged"]
    return bool(prose) and (len(prose) >= len(records) or sum(prose) >= sum(records))


def _classify_block(text: str, start: int, is_whole: bool) -> tuple[str, int]:
    """Return the kind and the end of what begins at `start`. A damaged record starts as JSON, but ends otherwise."""
    block = BLOCK.match(text, start)
    assert block is not None, "the pattern matches an empty string"
    if text[start] not in "{[":
        return "prose", block.end()
    try:
        return "record", DECODER.raw_decode(text, start)[1]
    except json.JSONDecodeError as error:
        if not is_whole and _may_be_incomplete(error):
            return "record", len(text)
    except (RecursionError, ValueError):
        return "record", block.end()
    return "record" if block[0].rstrip(", \t\n").endswith(("}", "]")) else "damaged", block.end()


def _may_be_incomplete(error: json.JSONDecodeError) -> bool:
    """Return whether more text could resolve a syntax error."""
    return error.pos + MAX_LITERAL_CHARACTERS >= len(error.doc) or error.msg.startswith("Unterminated")


def _is_column(value: object) -> bool:
    """Return whether a value maps row numbers to cells."""
    return isinstance(value, dict) and bool(value) and all(key.isdigit() for key in value)


class JsonStream:
    """A sliding window over a file, with the line number of the current position."""

    def __init__(self, file: str, chunks: Iterator[str], first_line: int) -> None:
        self._file = file
        self._chunks = chunks
        self._buffer = ""
        self.position = 0
        self._line = first_line
        self._last_line = 0
        """The line on which the previous value ended."""
        self.is_at_oversized_value = False

    @property
    def location(self) -> Reason:
        """The file and the current line."""
        return locate(self._file, self._line)

    def peek(self) -> str:
        """Skip separators, and return the next character, or "" at the end of the file."""
        while not (match := CONTENT.search(self._buffer, self.position)):
            self.advance(len(self._buffer))
            if not self._refill():
                return ""
        self.advance(match.start())
        return match[0]

    def advance(self, position: int) -> None:
        """Move forward to a position in the buffer."""
        self._line += self._buffer.count("\n", self.position, position)
        self.position = position

    def read_record(self, *, in_array: bool) -> Record:
        """Parse the object at the current position. Raise ProgramError unless the next record's start is known."""
        line = self._line
        try:
            value, end = self._decode()
        except ProgramError as error:
            kind = kind_of(error.args[0])
            if kind == Code.TEXT_RECORD_SIZE:
                self.is_at_oversized_value = True
                return Record.of_error(reject_size(self._file, line), self._file, line)  # no traceback holds the text
            is_damaged_line = not in_array and kind == Code.TEXT_JSON
            if not (is_damaged_line and self._skip_line()):
                raise
            return Record.of_error(error, self._file, line)
        if not isinstance(value, dict):
            reason = Reason.of("text_not_object", where=self.location, value=reprlib.repr(value))
            if in_array:
                self.advance(end)
            elif not self._skip_line():
                raise ProgramError(reason)
            return Record.of_error(ProgramError(reason), self._file, line)
        if len(value) > 1 and all(_is_column(item) for item in value.values()):
            raise ProgramError(Reason.of("text_json_columns", where=self.location))
        self.advance(end)
        self._last_line = self._line
        return Record(value, self._file, line)

    def skip_value(self, *, in_array: bool) -> None:
        """Move past an oversized value without keeping it. Raise ProgramError if its end cannot be found."""
        self.is_at_oversized_value = False
        error = reject_size(self._file, self._line)
        is_line = not in_array and self._buffer.find("\n", self.position) < 0
        depth = 0
        in_string = False
        for match in self._scan_structure():
            mark = match[0]
            if mark == "\n" and in_string and not is_line:
                raise error
            in_string ^= mark == '"'
            depth += 0 if in_string else NESTING.get(mark, 0)
            is_closed = depth == 0 and not in_string
            if is_closed or (mark == "\n" and is_line):
                self.advance(match.end() if is_closed else match.start())
                self._last_line = self._line
                return
        if not is_line:
            raise error

    def _scan_structure(self) -> Iterator[re.Match[str]]:
        """Yield the matches of STRUCTURE up to the end of the file, with one chunk in the buffer at a time."""
        while True:
            backslash = ""
            for match in STRUCTURE.finditer(self._buffer, self.position):
                backslash = match[0] if match[0] == "\\" else ""  # it escapes the start of the next chunk
                yield match
            if not self._replace_buffer(backslash):
                return

    def _discard_line(self) -> None:
        while (end := self._buffer.find("\n", self.position)) < 0:
            if not self._replace_buffer():
                return
        self.advance(end)

    def _replace_buffer(self, prefix: str = "") -> bool:
        """Discard the unread text, and read one chunk. False at the end."""
        self.advance(len(self._buffer))
        chunk = next(self._chunks, "")
        self._buffer = chunk and prefix + chunk
        self.position = 0
        return bool(chunk)

    def _skip_line(self) -> bool:
        """Move to the next line, unless the record seems to continue there, as an indented object does."""
        if self._line == self._last_line:  # a stray brace may have closed the previous record early
            return False
        while not (match := LINE_AND_NEXT.match(self._buffer, self.position)):
            if is_oversized(len(self._buffer) - self.position):
                self._discard_line()
                return True
            if not self._refill():
                self.advance(len(self._buffer))
                return True
        if match["line"].strip() == "{" or match["indent"]:
            return False
        self.advance(match.end("line"))
        return True

    def _decode(self) -> tuple[object, int]:
        while True:
            try:
                return DECODER.raw_decode(self._buffer, self.position)
            except json.JSONDecodeError as error:
                if not (_may_be_incomplete(error) and self._refill()):
                    raise self._reject(error.msg.removesuffix(" at"), error.pos) from None
            except (RecursionError, ValueError) as error:
                raise self._reject(str(error), self.position) from None

    def _refill(self) -> bool:
        """At least double the unread text, so that parsing a long record takes linear time. False at the end."""
        parts = [self._buffer[self.position :]]
        added = 0
        if is_oversized(len(parts[0])):
            raise reject_size(self._file, self._line)
        while added <= len(parts[0]) and (chunk := next(self._chunks, "")):
            parts.append(chunk)
            added += len(chunk)
        if added:
            self._buffer = "".join(parts)
            self.position = 0
        return added > 0

    def _reject(self, why: str, position: int) -> ProgramError:
        line = self._line + self._buffer.count("\n", self.position, position)
        near = repr(self._buffer[max(self.position, position - 20) : position + 20])
        return ProgramError(Reason.of(Code.TEXT_JSON, where=self.location, why=why, line=line, near=near))
