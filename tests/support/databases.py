"""Job state and metrics databases for a test: two SQLite files, or one PostgreSQL database."""

from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from sqlalchemy import Dialect, Engine

from service.store.engine import Schema, migrate, open_engine

FILES: dict[Schema, str] = {"truth": "muster.db", "bulk": "metrics.db"}


@cache
def empty(schema: Schema) -> bytes:
    """An empty SQLite file in its newest form, made once: the migrations take longer than most tests."""
    with TemporaryDirectory() as folder:
        file = Path(folder) / "empty.db"
        engine = open_engine(f"sqlite:///{file}", "OFF")
        migrate(engine, schema)
        engine.dispose()
        return file.read_bytes()


@cache
def compiled() -> tuple[Dialect, dict[Any, Any]]:
    """Return the objects shared by all engines, so each statement compiles once. Cache keys include the dialect."""
    engine = open_engine("sqlite://", "OFF")
    engine.connect().close()
    return engine.dialect, {}


def connect(path: Path) -> Engine:
    """Open an SQLite file with the shared statement cache."""
    engine = open_engine(f"sqlite:///{path}", "OFF")
    engine.dialect, statements = compiled()
    engine.update_execution_options(compiled_cache=statements)
    return engine


def put_files(folder: Path) -> None:
    """Put both databases into a folder, unless they are there."""
    for schema, name in FILES.items():
        if not (folder / name).exists():
            (folder / name).write_bytes(empty(schema))


class Databases:
    """In their newest forms, and without waiting for the disk."""

    def __init__(self, folder: Path, url: str | None = None) -> None:
        if url is None:  # a PostgreSQL database comes as a copy too
            put_files(folder)
        self.engine = open_engine(url, "OFF") if url else connect(folder / FILES["truth"])
        self.bulk_engine = open_engine(url, "OFF") if url else connect(folder / FILES["bulk"])

    def close(self) -> None:
        """Drop the connections."""
        self.engine.dispose()
        self.bulk_engine.dispose()
