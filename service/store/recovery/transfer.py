"""Transfer of every row from the SQLite files to PostgreSQL, streamed with COPY and verified by reading it back.

Both sides of a table are compared by their row count and the sum of their rows' hashes, which needs no sorting. Memory
use is bounded by one batch, or by the largest row.
"""

import hashlib
import json
import re
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import psycopg
import sqlalchemy as sa
from sqlalchemy import Connection

from service.errors import Unsupported
from service.store.archive import MAIN, METRICS
from service.store.engine import Schema, upgrade
from service.store.own_tables import METADATA
from service.store.text import clean_text, to_json
from service.store.utc import Utc

FILES: dict[Schema, str] = {"truth": MAIN, "bulk": METRICS}
BATCH_BYTES = 1 << 20
"""The size of one COPY. The driver buffers whatever the server has not yet accepted."""
MAX_INTEGER = 2**31 - 1
SUSPICIOUS_JSON = re.compile(r"\\u0000|\\u[dD][89a-fA-F]|NaN|Infinity")
KINDS = (
    (Utc, "timestamptz"),
    (sa.JSON, "json"),
    (sa.String, "text"),
    (sa.Boolean, "bool"),
    (sa.Integer, "int8"),
    (sa.Double, "float8"),
    (sa.LargeBinary, "bytea"),
)
Sources = Mapping[Schema, sqlite3.Connection]
Progress = Callable[[int, int], None]
"""Called with the number of copied rows and their total."""
Row = Sequence[Any]


@dataclass(slots=True)
class Checksum:
    """A digest of rows that does not depend on their order."""

    count: int = 0
    total: int = 0

    def add(self, row: Row) -> int:
        """Add a row, and return its size in bytes."""
        data = msgspec.msgpack.encode(row)
        self.count += 1
        self.total += int.from_bytes(hashlib.blake2b(data, digest_size=16).digest())
        return len(data)


@contextmanager
def lock_sources(folder: Path) -> Iterator[Sources]:
    """Open both SQLite files, and keep every other process out. Raises Unsupported if one has them open."""
    with ExitStack() as stack:
        sources = {}
        for schema, name in FILES.items():
            source = stack.enter_context(closing(sqlite3.connect(folder / name, timeout=1, isolation_level=None)))
            source.text_factory = _decode
            try:
                source.executescript("PRAGMA locking_mode=EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT")
            except sqlite3.Error as error:
                remedy = "; run `muster down`, or stop every `muster serve`" * (error.sqlite_errorname == "SQLITE_BUSY")
                raise Unsupported(f"cannot lock {folder / name}: {error}{remedy}") from error
            sources[schema] = source
        yield sources


def _decode(data: bytes) -> str:
    """Decode text that may be invalid UTF-8, which is counted and replaced later."""
    return data.decode("utf-8", "surrogateescape")


def transfer_rows(sources: Sources, target: Connection, progress: Progress) -> list[str]:
    """Create the newest schema, which the sources have, and fill and verify it in the caller's transaction.

    Return a note on each column that PostgreSQL could not take as it was. Raises Unsupported.
    """
    for schema in METADATA:
        upgrade(target, schema, "head")
    cursor = target.connection.cursor()
    copies = [TableCopy(table, sources[key], cursor) for key, each in METADATA.items() for table in each.sorted_tables]
    target.exec_driver_sql(f"TRUNCATE {', '.join(copy.name for copy in copies)}")  # the migrations insert defaults
    total = 0
    for copy in copies:
        with copy.explaining_errors():
            total += copy.count_rows()
    done = 0
    for copy in copies:
        with copy.explaining_errors():
            copy.extend_integers()
            for count in copy.write():
                progress(done := done + count, total)
            copy.verify()
            copy.finish()
    return [note for copy in copies for note in copy.list_notes()]


class TableCopy:
    """The transfer of one table."""

    def __init__(self, table: sa.Table, source: sqlite3.Connection, target: Any) -> None:
        self.name = table.name
        self._table = table
        self._source = source
        self._target = target
        self._columns = ", ".join(f'"{column.name}"' for column in table.c)
        self._written = Checksum()
        self._cleaned: Counter[str] = Counter()
        self._bigints: list[str] = []

    @contextmanager
    def explaining_errors(self) -> Iterator[None]:
        """Raise Unsupported with the table's name. PostgreSQL's message names the column or the key."""
        try:
            yield
        except (psycopg.Error, sqlite3.Error, ValueError, TypeError) as error:
            raise Unsupported(f"cannot copy the table {self.name}: {' '.join(str(error).split())[:500]}") from error

    def _ask(self, expression: str) -> Any:
        return self._source.execute(f"SELECT {expression} FROM {self.name}").fetchone()[0]  # noqa: S608

    def count_rows(self) -> int:
        """Return the number of rows in the source."""
        return int(self._ask("count(*)"))

    def extend_integers(self) -> None:
        """Change the type of the integer columns whose values need SQLite's 64 bits."""
        for name in (column.name for column in self._table.c if type(column.type) is sa.Integer):
            if self._ask(f'max("{name}" NOT BETWEEN {-MAX_INTEGER - 1} AND {MAX_INTEGER})'):
                self._target.execute(f'ALTER TABLE {self.name} ALTER "{name}" TYPE bigint')
                self._bigints.append(name)

    def write(self) -> Iterator[int]:
        """Copy the rows, and yield the size of each batch."""
        rows = self._read_source()
        while batch := self._take_batch(rows):
            with self._target.copy(f"COPY {self.name} ({self._columns}) FROM STDIN") as copy:
                for row in batch:
                    copy.write_row(row)
            yield len(batch)

    def _take_batch(self, rows: Iterable[Row]) -> list[Row]:
        batch = []
        size = 0
        for row in rows:
            batch.append(row)
            size += self._written.add(row)
            if size >= BATCH_BYTES:
                break
        return batch

    def _read_source(self) -> Iterator[Row]:
        converters = [pair for pair in enumerate(map(_choose_converter, self._table.c)) if pair[1] is not _keep]
        for row in map(list, self._source.execute(f"SELECT {self._columns} FROM {self.name}")):  # noqa: S608
            for index, convert in converters:
                if (value := row[index]) is not None:
                    converted = convert(value)
                    row[index] = converted
                    if isinstance(converted, str) and isinstance(value, str) and converted != value:
                        self._cleaned[self._table.c[index].name] += 1
            yield row

    def verify(self) -> None:
        """Raise Unsupported unless PostgreSQL returns exactly the source's rows."""
        types = [_find_kind(column).replace("json", "text") for column in self._table.c]
        casts = ", ".join(f'"{column.name}"::{kind}' for column, kind in zip(self._table.c, types, strict=True))
        found = Checksum()
        with self._target.copy(f"COPY (SELECT {casts} FROM {self.name}) TO STDOUT (FORMAT BINARY)") as copy:  # noqa: S608
            copy.set_types(types)
            for row in copy.rows():
                found.add(row)
        if found != self._written or found.count != self.count_rows():
            raise Unsupported(f"the copy of the table {self.name} differs from its source; check the PostgreSQL server")

    def finish(self) -> None:
        """Continue the ids after the last one that SQLite has assigned, and give the query planner its statistics."""
        if (column := self._table.autoincrement_column) is not None:
            last = self._ask(f'max("{column.name}")') or 0
            if self._table.dialect_options["sqlite"]["autoincrement"]:  # the rows with the last ids may be deleted
                assigned = self._source.execute("SELECT seq FROM sqlite_sequence WHERE name = ?", [self.name])
                last = max([last, *(number for (number,) in assigned)])
            self._target.execute("SELECT pg_get_serial_sequence(%s, %s)", [self.name, column.name])
            (sequence,) = self._target.fetchone()
            new_type = "AS bigint" if column.name in self._bigints else ""
            self._target.execute(f"ALTER SEQUENCE {sequence} {new_type} RESTART {last + 1}")
        self._target.execute(f"ANALYZE {self.name}")

    def list_notes(self) -> Iterator[str]:
        """Describe what had to change."""
        for column in self._bigints:
            yield f"{self.name}.{column} has the type bigint, because a value needs more than 32 bits"
        for column, count in self._cleaned.items():
            yield f"{self.name}.{column}: changed {count} value(s) that PostgreSQL cannot hold as they are"


def _find_kind(column: sa.Column[Any]) -> str:
    """Return the largest PostgreSQL type for a column's values."""
    return next(name for kind, name in KINDS if isinstance(column.type, kind))


def _choose_converter(column: sa.Column[Any]) -> Callable[[Any], Any]:
    """Return the function from SQLite's value to the one that the service would have stored in PostgreSQL."""
    if isinstance(column.type, sa.String):
        return partial(clean_text, length=column.type.length)
    converters: dict[str, Callable[[Any], Any]] = {"timestamptz": _convert_time, "json": _convert_json, "bool": bool}
    return converters.get(_find_kind(column), _keep)


def _keep(value: Any) -> Any:
    return value


def _convert_time(text: str) -> datetime:
    return datetime.fromisoformat(f"{text}+00:00")


def _convert_json(value: Any) -> str:
    """Return JSON on which PostgreSQL's operators work. SQLite returns a document that is a number as that number."""
    text: str = clean_text(value if isinstance(value, str) else json.dumps(value))
    if not SUSPICIOUS_JSON.search(text):
        return text
    document = json.loads(text)
    cleaned = to_json(document)
    return text if cleaned == json.dumps(document) else cleaned
