"""The repository of what the database has recorded about a job's checkpoints."""

from dataclasses import dataclass

import sqlalchemy as sa

from service.store import tables as t
from service.store.engine import reading, writing
from service.store.ownership import load_tie, require_owned
from service.store.repository import Repository
from workers.common.storage.interface import Storage


@dataclass(frozen=True, slots=True)
class CheckpointRow:
    """A checkpoint that a rank has reported as published."""

    number: int
    step: int
    is_deleted: bool
    is_damaged: bool
    """Whether it failed its last verification."""


class CheckpointStore(Repository):
    """Reads checkpoint rows, and marks damage. A mark is an observation, so any process may write it."""

    def load(self, job: str) -> list[CheckpointRow]:
        """Return a job's checkpoints, including the deleted ones, oldest first."""
        saved = t.checkpoints.c
        wanted = sa.select(*saved["number", "step", "is_deleted", "is_damaged"]).where(saved.job == job)
        with reading(self._engine) as connection:
            return [CheckpointRow(*row) for row in connection.execute(wanted.order_by(saved.number))]

    def list_latest_numbers(self, job: str) -> tuple[int, list[int]]:
        """Return the lineage number of a job's latest seal, or 0, and those of the checkpoints above it."""
        saved = t.checkpoints.c
        latest_seal = sa.select(sa.func.max(t.generations.c.seal)).where(t.generations.c.job == job)
        with reading(self._engine) as connection:
            seal = connection.scalar(latest_seal) or 0
            return seal, [*connection.scalars(sa.select(saved.number).where(saved.job == job, saved.number > seal))]

    def mark(self, job: str, number: int, is_damaged: bool) -> None:
        """Record the result of a verification."""
        saved = t.checkpoints.c
        is_outdated = saved.job == job, saved.number == number, saved.is_damaged != is_damaged
        if self._read_rows(sa.select(saved.number).where(*is_outdated)):  # the usual case needs no writable disk
            with writing(self._engine) as connection:
                connection.execute(sa.update(t.checkpoints).where(*is_outdated).values(is_damaged=is_damaged))

    def require_own_storage(self, storage: Storage) -> None:
        """Raise StorageMismatch unless the storage is still the database's, which a running service cannot assume."""
        with reading(self._engine) as connection:
            tie = load_tie(connection)
        require_owned(tie, storage)
