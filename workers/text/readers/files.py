"""File format detection, and one record iterator for all formats."""

import json
import re
import tarfile
import zlib
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.progress import STARTUP
from workers.text.libraries import import_library
from workers.text.readers.compression import COMPRESSED_SUFFIX, decompress, is_compressed
from workers.text.readers.decoding import CHUNK_BYTES, is_binary, read_chunks, read_lines
from workers.text.readers.delimited import DELIMITERS, read_table
from workers.text.readers.json_stream import read_json
from workers.text.readers.record import Record, Source

SIGNATURES = {b"PAR1": "parquet", b"\x93NUMPY": "npy"}
UNSUPPORTED_SIGNATURES = {
    b"PK\x03\x04": "ZIP/XLSX",
    b"\xd0\xcf\x11\xe0": "XLS",
    b"%PDF-": "PDF",
    b"\x04\x22\x4d\x18": "LZ4",
    b"SQLite format 3\0": "SQLite",
    b"Obj\x01": "Avro",
}
SIGNATURE_ERRORS = {b"\xff\xff\xff\xff": "text_arrow", b"version https://git-lfs": "text_lfs_pointer"}
ARCHIVE_STARTS = {
    "WARC/WET": re.compile(rb"(\xef\xbb\xbf)?\s*WARC/\d+\.\d+\r?\n[\w-]+:"),
    "ARC": re.compile(rb"filedesc://\S+ [\d.]+ \d{14} "),
    "cpio": re.compile(rb"07070[127][0-9A-Fa-f]{70}"),
    "ar": re.compile(rb"!<arch>\n"),
    "7z": re.compile(rb"7z\xbc\xaf"),
    "RAR": re.compile(rb"Rar!\x1a"),
}
SUFFIXES = {
    **dict.fromkeys((".json", ".jsonl", ".ndjson"), "json"),
    **dict.fromkeys((".csv", ".tsv"), "table"),
    **dict.fromkeys((".txt", ".text", ".md"), "text"),
    ".parquet": "parquet",
}
JSON_START = re.compile(r"""\s*(\[\s*)?\{\s*["']""")
"""Printed Python dicts match too, so that they are reported as invalid JSON instead of being read as prose."""
MARKDOWN_TABLE = re.compile(r".*\n[ |:]*-[ |:-]*\n")
JSON_TYPE = "extension<arrow.json>"
OBJECT_TYPES = re.compile(f"{re.escape(JSON_TYPE)}|map<")
"""The Arrow types other than structs that store JSON objects."""
PARQUET_BATCH_ROWS = 128
TABLE_PROBE_LINES = 3


@contextmanager
def reading(path: Source, *errors: type[Exception]) -> Iterator[None]:
    """Convert I/O and decompression errors, and a parser's `errors`, to a ProgramError that names the file."""
    errors += (OSError, EOFError, zlib.error)
    try:
        yield
    except errors as error:
        raise ProgramError(Reason.of("text_unreadable", file=path.name, why=error)) from error


def get_suffix(name: str) -> str:
    """Return a file's extension in lowercase, without that of its compression."""
    return Path(COMPRESSED_SUFFIX.sub("", name.lower())).suffix


def detect_format(path: Source, known: Collection[str] = (), *, accepts_any_suffix: bool = False) -> str:
    """Return "json", "table", "parquet", "npy" or "text", from the content and the file extension."""
    with reading(path), path.open("rb") as file:
        head = file.read(CHUNK_BYTES)
    for signature, name in SIGNATURES.items():
        if head.startswith(signature):
            return name
    if is_compressed(head):
        head = read_head(path)
    _refuse_container(path.name, head)
    suffix = get_suffix(path.name)
    if SUFFIXES.get(suffix) in ("json", "parquet"):
        return SUFFIXES[suffix]
    if is_binary(head):
        raise ProgramError(Reason.of("text_binary", file=path.name))
    if SUFFIXES.get(suffix) == "text" and not known and b"{" not in head:  # small files are then decoded only once
        return "text"
    # Notepad appends .txt to any name, and Excel saves tab-separated tables as .txt.
    with reading(path):
        start = next(read_chunks(path, is_probe=True), "")
    if JSON_START.match(start):
        return "json"
    names = [name.strip('" ') for name in re.split(f"[{DELIMITERS}]", start.partition("\n")[0].lower())]
    is_prose = any(name.count(" ") > 1 for name in names) or bool(MARKDOWN_TABLE.match(start))
    has_header = sum(name in known for name in names) >= 2 and not is_prose
    if SUFFIXES.get(suffix) == "table" or has_header:
        return "table"
    if suffix not in SUFFIXES and not accepts_any_suffix:
        raise ProgramError(Reason.of("text_format", file=path.name, format=repr(suffix)))
    return "text"


def read_head(path: Source) -> bytes:
    """Return the first chunk of a file's decompressed content."""
    with reading(path), path.open("rb") as file, decompress(file) as content:
        return bytes(content.read(CHUNK_BYTES))


def _refuse_container(file: str, head: bytes) -> None:
    """Raise ProgramError if the content is an archive, or has another format that no reader supports."""
    archive = next((name for name, start in ARCHIVE_STARTS.items() if start.match(head)), None)
    if archive or _is_tar(head):
        raise ProgramError(Reason.of("text_archive", file=file, format=archive or "tar"))
    for signature, name in UNSUPPORTED_SIGNATURES.items():
        if head.startswith(signature):
            raise ProgramError(Reason.of("text_format", file=file, format=name))
    for signature, code in SIGNATURE_ERRORS.items():
        if head.startswith(signature):
            raise ProgramError(Reason.of(code, file=file))
    if is_compressed(head) or head.startswith(tuple(SIGNATURES)):
        raise ProgramError(Reason.of("text_compressed_again", file=file))


def _is_tar(head: bytes) -> bool:
    """Return whether the first block has a tar header's checksum. The oldest tar format has no signature."""
    block = head[: tarfile.BLOCKSIZE]
    if b"\0" not in block:
        return False
    try:
        tarfile.TarInfo.frombuf(block, "utf-8", "replace")
    except tarfile.HeaderError:
        return False
    return True


def has_tabbed_rows(path: Path) -> bool:
    """Return whether a text file starts with lines that have equally many tabs, and none as indentation."""
    lines = next(read_chunks(path, is_probe=True), "").splitlines()[:TABLE_PROBE_LINES]
    counts = {0 if line.startswith("\t") else line.count("\t") for line in lines}
    return len(lines) > 1 and len(counts) == 1 and 0 not in counts


def read_file(path: Path, fields: Collection[str]) -> Iterator[Record]:
    """Yield a file's records. Raise ProgramError at a line that cannot be parsed."""
    for record in scan_file(path, fields, parses_json=True):
        if record.error:
            raise record.error
        yield record


def scan_file(
    path: Path, fields: Collection[str], *, parses_json: bool = False, accepts_empty: bool = False
) -> Iterator[Record]:
    """Yield a file's records, and one with `error` for each line that cannot be parsed.

    Names that differ from one of `fields` only in case or padding are normalized. Without `parses_json`, values of
    Parquet's JSON type stay text and its maps stay lists of pairs, which users' programs convert themselves.
    """
    known = {field.lower(): field for field in fields}
    record = None
    with reading(path):
        for record in _open_reader(path, known, parses_json):
            for name in [name for name in record if name not in fields]:
                field = known.get(name.strip().lower())
                if field and field not in record:
                    record[field] = record.pop(name)
            yield record
    if record is None and not accepts_empty:
        raise ProgramError(Reason.of("text_empty", file=path.name))


def _open_reader(path: Path, known: Collection[str], parses_json: bool) -> Iterator[Record]:
    match detect_format(path, known):
        case "json":
            return read_json(path)
        case "table":
            return read_table(path, known)
        case "parquet":
            return _read_parquet(path, parses_json)
        case "text":
            lines = enumerate(read_lines(path), 1)
            return (Record({"text": line.rstrip("\n")}, path.name, number) for number, line in lines if line.strip())
        case other:
            raise ProgramError(Reason.of("text_format", file=path.name, format=other))


@contextmanager
def open_parquet(path: Source) -> Iterator[Any]:
    """Open a Parquet file, and convert Arrow's errors within the context."""
    arrow = import_library("pyarrow")
    parquet = import_library("pyarrow.parquet")
    # Without a buffer size, Arrow loads whole column chunks, and one row group may span the file.
    with (
        reading(path, arrow.ArrowException, UnicodeDecodeError),
        path.open("rb") as stream,
        parquet.ParquetFile(stream, buffer_size=1 << 20, pre_buffer=False) as file,
    ):
        yield file


def _read_parquet(path: Path, parses_json: bool) -> Iterator[Record]:
    number = 0
    with open_parquet(path) as file:
        row_bytes = path.stat().st_size / max(1, file.metadata.num_rows)
        kinds = {each.name: each.type for each in file.schema_arrow if OBJECT_TYPES.search(str(each.type))}
        for batch in file.iter_batches(PARQUET_BATCH_ROWS, use_threads=False):
            STARTUP.advance("tokenizing", max(1, round(row_bytes * len(batch))))
            STARTUP.advance("building")
            for row in batch.to_pylist():
                number += 1
                record = Record({}, path.name, number, is_row=True)
                record.update({name: _drop_nulls(record, value) for name, value in row.items()})
                for name, kind in kinds.items() if parses_json else ():
                    try:
                        record[name] = _restore_objects(record, record[name], kind)
                    except (ValueError, RecursionError):
                        record.error = record.reject(name, row[name], "JSON")
                yield record


def _restore_objects(record: Record, value: Any, kind: Any) -> Any:
    """Convert the JSON text and the maps within a value. `datasets` and DuckDB store objects with varying keys so."""
    if isinstance(value, str) and str(kind) == JSON_TYPE:
        return json.loads(value)
    if isinstance(value, list) and hasattr(kind, "item_type"):
        return {str(key): _restore_objects(record, _drop_nulls(record, item), kind.item_type) for key, item in value}
    if isinstance(value, list) and hasattr(kind, "value_type"):
        return [_restore_objects(record, item, kind.value_type) for item in value]
    if isinstance(value, dict):  # in place, since `Record.structs` refers to it
        value.update({name: _restore_objects(record, item, kind.field(name).type) for name, item in value.items()})
    return value


def _drop_nulls(record: Record, value: Any) -> Any:
    """Remove null struct fields: Parquet gives each struct the fields of all others in its column."""
    if not isinstance(value, dict):
        return [_drop_nulls(record, item) for item in value] if isinstance(value, list) else value
    struct = {name: _drop_nulls(record, item) for name, item in value.items() if item is not None}
    if len(struct) < len(value):
        record.structs[id(struct)] = struct, [name for name in value if name not in struct]
    return struct
