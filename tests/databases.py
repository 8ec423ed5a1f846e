"""Job state and metrics databases for a test: two SQLite files, or one PostgreSQL database."""

from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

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
        self.engine = open_engine(url or f"sqlite:///{folder / FILES['truth']}", "OFF")
        self.bulk_engine = open_engine(url or f"sqlite:///{folder / FILES['bulk']}", "OFF")

    def close(self) -> None:
        """Drop the connections."""
        self.engine.dispose()
        self.bulk_engine.dispose()
