"""Encoding detection and incremental decoding of text files, which may be compressed."""

import codecs
import io
import unicodedata
from collections.abc import Iterator
from itertools import chain

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.progress import STARTUP
from workers.text.readers.compression import decompress
from workers.text.readers.record import MAX_RECORD_CHARACTERS, Source, locate

CHUNK_BYTES = 1 << 16
BYTE_ORDER_MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # before UTF-16, whose mark is a prefix of this one
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    "\ufeff".encode("gb18030"): "gb18030",
}
CONTROL_BYTES = bytes([*range(7), *range(14, 27), *range(28, 32)])
"""The control characters other than whitespace, and the bell, backspace and escape of terminal logs."""
MAX_CONTROL_SHARE = 1 / 16
"""Compressed or random data has 24 in 256."""
MAX_UNASSIGNED_SHARE = 1 / 100
MAX_STRAY_CONTROLS = 3
UNICODE_PROBE_BYTES = 1 << 12
INVALID = "\udcff"
"""Replaces undecodable bytes. No valid input decodes to a lone surrogate."""
MARK_INVALID = "muster-mark-invalid"
codecs.register_error(MARK_INVALID, lambda error: (INVALID, error.end))  # type: ignore[attr-defined]


def read_chunks(
    path: Source, *, is_probe: bool = False, first_line: int = 1, keeps_invalid: bool = False
) -> Iterator[str]:
    """Yield a file's text in non-empty chunks, with LF line endings. A probe does not add to the bytes read.

    With `keeps_invalid`, undecodable bytes become INVALID instead of raising ProgramError.
    """
    line = first_line
    newlines = io.IncrementalNewlineDecoder(None, translate=True)
    for index, (decoded, encoding) in enumerate(_decode(_read_bytes(path, is_probe))):
        text = newlines.decode(decoded)
        if INVALID in text and not keeps_invalid:
            where = locate(path.name, line + text.count("\n", 0, text.index(INVALID)))
            raise ProgramError(Reason.of("text_encoding", where=where, encoding=encoding.removesuffix("-sig").upper()))
        line += text.count("\n")
        if index == 0:
            text = text.lstrip("\ufeff")
        if text:
            yield text
    if rest := newlines.decode("", final=True):
        yield rest


def read_lines(path: Source, *, is_probe: bool = False, first_line: int = 1) -> Iterator[str]:
    """Yield lines with their line ending. Raise ProgramError before an oversized one fills the memory."""
    for number, line in enumerate(read_fragments(path, is_probe=is_probe, first_line=first_line), first_line):
        if is_cut(line):
            raise reject_size(path.name, number)
        yield line


def read_fragments(path: Source, *, is_probe: bool = False, first_line: int = 1) -> Iterator[str]:
    """Yield lines with their line ending, and an oversized line in several fragments.

    Unicode line separators such as U+2028 are ordinary characters.
    """
    pending = ""
    for chunk in read_chunks(path, is_probe=is_probe, first_line=first_line):
        *lines, rest = chunk.split("\n")
        for line in lines:
            yield f"{pending}{line}\n"
            pending = ""
        pending += rest
        if is_oversized(len(pending)):
            yield pending
            pending = ""
    if pending:
        yield pending


def is_oversized(characters: int) -> bool:
    """Return whether a record of this size exceeds the limit."""
    return characters > MAX_RECORD_CHARACTERS


def is_cut(fragment: str) -> bool:
    """Return whether a fragment's line is oversized, and continues in the next fragment."""
    return len(fragment) > MAX_RECORD_CHARACTERS and not fragment.endswith("\n")


def reject_size(file: str, line: int) -> ProgramError:
    """Return the error for an oversized record."""
    return ProgramError(Reason.of(Code.TEXT_RECORD_SIZE, where=locate(file, line), limit=f"{MAX_RECORD_CHARACTERS:,}"))


def is_binary(sample: bytes) -> bool:
    """Return whether the start of a file has more control characters than text in any encoding."""
    encoding = detect_unicode_form(sample)
    if not encoding.startswith(("utf-16", "utf-32")):
        return has_control_bytes(sample)
    # Most arrays of 16-bit integers are valid UTF-16, but their characters are spread over unassigned codes too.
    text = sample[:UNICODE_PROBE_BYTES].decode(encoding, "ignore")
    count = sum(unicodedata.category(character) in ("Cc", "Cn") for character in text if not character.isspace())
    return count > max(MAX_STRAY_CONTROLS, len(text) * MAX_UNASSIGNED_SHARE)


def has_control_bytes(data: bytes) -> bool:
    """Return whether bytes have too many control characters for text in UTF-8 or another superset of ASCII."""
    count = len(data) - len(data.translate(None, CONTROL_BYTES))
    return count > max(MAX_STRAY_CONTROLS, len(data) * MAX_CONTROL_SHARE)


def _decode(chunks: Iterator[bytes]) -> Iterator[tuple[str, str]]:
    """Yield each chunk's text and encoding. A file is read once: ASCII chunks are yielded before the detection."""
    data = next(chunks, b"")
    encoding = detect_unicode_form(data)
    if not encoding:
        while data and data.isascii():
            yield data.decode("ascii"), "ascii"
            data = next(chunks, b"")
        data += next(chunks, b"")
        encoding = _detect_encoding(data)
    decoder = codecs.getincrementaldecoder(encoding)(MARK_INVALID)
    for chunk in chain([data], chunks):
        yield decoder.decode(chunk), encoding
    yield decoder.decode(b"", final=True), encoding


def detect_unicode_form(sample: bytes) -> str:
    """Return the encoding that a byte-order mark or the zero bytes of UTF-16 at a file's start show, or ""."""
    for mark, encoding in BYTE_ORDER_MARKS.items():
        if sample.startswith(mark):
            return encoding
    even = sample[::2].count(0)
    odd = sample[1::2].count(0)
    if abs(even - odd) > len(sample) / 16:
        return "utf-16-be" if even > odd else "utf-16-le"
    return ""


def _detect_encoding(sample: bytes) -> str:
    """Detect the encoding from a file's first non-ASCII bytes. The default is UTF-8."""
    if INVALID not in codecs.getincrementaldecoder("utf-8")(MARK_INVALID).decode(sample):
        return "utf-8"
    characters = _decode_non_ascii(sample, "utf-8")
    # UTF-8 with a few damaged bytes remains UTF-8, so that the error names the damaged line.
    is_utf8 = characters.count(INVALID) <= len(characters) / 5
    return "gb18030" if not is_utf8 and _is_chinese(_decode_non_ascii(sample, "gb18030")) else "utf-8"


def _decode_non_ascii(sample: bytes, encoding: str) -> list[str]:
    text = codecs.getincrementaldecoder(encoding)(MARK_INVALID).decode(sample)
    return [character for character in text if character > "\x7f"]


def _is_chinese(characters: list[str]) -> bool:
    """Return whether text decoded as GB18030 is plausible. Other legacy encodings often decode without an error."""
    codes = [character.encode("gb18030") for character in characters if character != INVALID]
    rows = [code[0] for code in codes if len(code) == 2 and code[1] >= 0xA1]
    common_hanzi = [row for row in rows if 0xB0 <= row <= 0xD7]
    symbols = sum(row in (0xA1, 0xA3, 0xA8) for row in rows) + sum(len(code) == 4 for code in codes)
    is_korean = len(set(codes)) >= 12 and 0 < max(common_hanzi, default=0) <= 0xC8  # EUC-KR's last Hangul row
    return not is_korean and len(common_hanzi) + symbols > 0.7 * len(characters)


def _read_bytes(path: Source, is_probe: bool) -> Iterator[bytes]:
    """Yield decompressed chunks."""
    with path.open("rb") as file, decompress(file) as source:
        position = 0
        while data := source.read(CHUNK_BYTES):
            # One byte per chunk is enough to restart the startup timeout during a long probe.
            STARTUP.advance("tokenizing", 1 if is_probe else file.tell() - position)
            STARTUP.advance("building")
            position = file.tell()
            yield data
