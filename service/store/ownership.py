"""The tie between a database and its storage: a random key in one row, and the same key in a marker object.

With another database, housekeeping would delete the storage's inputs as unused, and withdrawn access would return.
Replicas that start at once agree, because the row and the marker are each created only if they are absent.
A copy of an SQLite database has the same key, so the marker also records the place of the owner's files.
"""

import json
import secrets
from collections.abc import Collection
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection, Engine
from sqlalchemy.dialects import postgresql, sqlite

from service.errors import StorageMismatch, StoreUnavailable
from service.store import tables as t
from service.store.archive import MAIN
from service.store.engine import disposing, open_engine, reading, writing
from service.store.inputs import hold_inputs, is_held
from service.store.own_tables import is_installed
from service.store.places import Place, is_external, locate_database, read_inode
from service.store.repository import Repository
from service.store.tables.cleanup import tombstones, unused_inputs
from service.store.tables.ownership import installation
from workers.common.errors import StorageError
from workers.common.jobfolder import bundle
from workers.common.storage.checkpoints.lineage import folder
from workers.common.storage.interface import Storage

MARKER = "installation.json"
DAMAGED = "-"
ADOPT = "`muster storage reconcile --adopt`"
REMEDIES = (
    "Correct --database or --storage, or run `muster restore ARCHIVE`. "
    f"If no other installation uses the storage, run {ADOPT} to use both as they are"
)
TAKEOVER = f"Use a copy of the storage, or stop its owner and run {ADOPT} to take it over"


@dataclass(frozen=True, slots=True)
class Tie:
    """The row of `installation`. A database without that row has an empty key."""

    key: str = ""
    storage: str = ""
    copied_from: str = ""
    is_restored: bool = False
    place: Place | None = field(default=None, compare=False)
    """Where the row was read. It is not stored."""


@dataclass(frozen=True, slots=True)
class Marker:
    """The key of the database that owns a storage, and where that database was when it wrote the marker."""

    key: str
    database: str
    place: Place | None = None
    """None for PostgreSQL, and in the markers of release 0.5.0."""
    linked_inode: int = 0
    """The inode of the storage folder, if the owner reaches it through a link or a mount."""

    @property
    def owner(self) -> str:
        """The owner's name for a message."""
        return self.database if self.place is None else f"{self.database} on the host {self.place.host}"


@dataclass(frozen=True, slots=True)
class Evidence:
    """What a database and a storage say about each other. Jobs and files matter only without a marker."""

    tie: Tie
    marker: Marker | None
    has_jobs: bool = False
    has_files: bool = False
    knows_files: bool = False
    is_private: bool = True
    """Whether the storage is a folder inside this home directory that no other one has taken over."""

    @property
    def is_same_place(self) -> bool | None:
        """Whether the database is in the folder that the marker records, or None if that is unknown."""
        if self.marker is None or self.marker.place is None or self.tie.place is None:
            return None
        return self.marker.place.matches(self.tie.place)

    @property
    def is_blank(self) -> bool:
        """Whether no installation has used the storage."""
        return self.marker is None and not self.has_files

    @property
    def is_owned(self) -> bool:
        """Whether the storage shows that it is this database's."""
        if self.marker is None:
            return self.knows_files
        is_second_user = self.is_same_place is False and not self.is_private
        return self.marker.key == self.tie.key and not is_second_user


def explain_mismatch(found: Evidence, database: str, root: str, remedies: str) -> str:
    """Return why a database must not use a storage, or an empty string if it may."""
    if found.tie.is_restored:
        return _explain_restored(found, root)
    if found.marker is not None:
        if found.is_owned:
            return ""
        if found.marker.key == found.tie.key:
            return f"the database {database} is a copy of {found.marker.owner}, which owns {root}. {TAKEOVER}"
        is_same_place = found.marker.database == database and found.is_same_place is not False
        owner = "a database that was there before" if is_same_place else found.marker.owner
        return f"{root} does not belong to the database {database}, but to {owner}. {remedies}"
    if found.has_files and not found.knows_files:
        return f"{root} has files of an installation, and the database {database} knows none of them. {remedies}"
    has_lost_files = not found.has_files and found.has_jobs and bool(found.tie.storage)
    if has_lost_files:
        return (
            f"{root} is empty, but the database {database} has jobs with files in {found.tie.storage}. "
            f"Mount the storage, correct --storage, or run {ADOPT} to continue without the files"
        )
    return ""


def _explain_restored(found: Evidence, root: str) -> str:
    """Return why a restored database needs consent. Its rows prove nothing, since the backup's source has them too."""
    replaces_owner = found.marker is not None and (found.is_owned or found.is_same_place)
    if replaces_owner or found.is_private or found.is_blank:
        return ""
    owner = "another installation" if found.marker is None else found.marker.owner
    return f"the restored database cannot use {root}, which belongs to {owner}. {TAKEOVER}"


class OwnershipStore(Repository):
    """The repository of the tie. It works with every schema, and its methods also raise StorageError."""

    def __init__(self, engine: Engine, storage: Storage, root: str) -> None:
        super().__init__(engine)
        self._storage = storage
        self._root = root

    def load(self) -> Tie:
        """Return the database's side of the tie."""
        with reading(self._engine) as connection:
            return load_tie(connection)

    def has_schema(self) -> bool:
        """Return whether the database has Muster's tables."""
        with reading(self._engine) as connection:
            return is_installed(connection)

    def examine(self) -> Evidence:
        """Compare the database with the storage, and change neither."""
        found = Evidence(Tie(), None) if read_marker(self._storage) else self._compare_files()
        # These are read last, because a replica that starts meanwhile writes its key, the marker, and then files.
        marker = read_marker(self._storage)
        return replace(found, marker=marker, tie=self.load(), is_private=_is_private(self._root, marker))

    def _compare_files(self) -> Evidence:
        with reading(self._engine) as connection:
            tables = sa.inspect(connection).get_table_names() if is_installed(connection) else []
            jobs = _collect(connection, tables, t.jobs.c.id)
            known_jobs = jobs | _collect(connection, tables, tombstones.c.job)
            digests = _collect(connection, tables, t.bundles.c.digest, unused_inputs.c.digest)
            expects_orphans = unused_inputs.name in tables and is_held(connection)
        # Job ids are the better evidence, since two installations that ran the same code have the same bundle.
        has_folders = False
        for item in self._storage.scan(folder("")):
            job, is_folder, _ = item.key.removeprefix(folder("")).partition("/")
            if job in known_jobs:
                return Evidence(Tie(), None, bool(jobs), has_files=True, knows_files=True)
            has_folders = has_folders or bool(is_folder)
        bundles = set(self._storage.list(bundle.key("").rpartition("/")[0]))
        knows_bundles = not has_folders and not bundles.isdisjoint(map(bundle.key, digests))
        return Evidence(Tie(), None, bool(jobs), has_folders or bool(bundles), knows_bundles or expects_orphans)

    def check(self, remedies: str = REMEDIES) -> Evidence:
        """Raise StorageMismatch unless the database owns the storage, or may adopt it."""
        found = self.examine()
        if why := explain_mismatch(found, describe_database(self._engine), self._root, remedies):
            raise StorageMismatch(why)
        return found

    def tie(self) -> Tie:
        """Check the storage, and complete the tie if it is new. Raises StorageMismatch."""
        found = self.check()
        is_marked = found.marker is not None and found.marker.place == found.tie.place and found.is_owned
        if is_marked and found.tie == Tie(found.tie.key, self._root):
            return found.tie
        with writing(self._engine) as connection:
            own = ensure_tie(connection)
        if found.marker is None:
            self._storage.put(MARKER, _encode_marker(own.key, self._engine, self._root))
        found = self.check()  # another database may have been faster
        if found.marker is None:
            raise StorageMismatch(f"{MARKER} vanished from {self._root}; check the storage")
        # A restore in place keeps the key, so that files can be copied back together with their marker.
        key = found.marker.key if found.is_same_place else own.key
        if (found.marker.key, found.marker.place) != (key, own.place):
            write_marker(self._storage, key, self._engine, self._root)
        with writing(self._engine) as connection:
            return save_tie(connection, Tie(key, self._root, place=own.place))

    def find_successor(self) -> str:
        """Return the database that has taken over the storage, if any. A missing or damaged marker names none."""
        marker = read_marker(self._storage)
        if marker is None or marker.key == DAMAGED:
            return ""
        found = Evidence(self.load(), marker, is_private=_is_private(self._root, marker))
        return marker.owner if explain_mismatch(found, "", self._root, "") else ""

    def take_over(self, now: datetime) -> None:
        """Tie the storage to this database, so that every other one is refused, and hold the inputs that it lacks."""
        with writing(self._engine) as connection:
            hold_inputs(connection, now)
        write_marker(self._storage, key := create_key(), self._engine, self._root)
        with writing(self._engine) as connection:
            save_tie(connection, Tie(key, self._root))


def salvage_ownership(url: str, storage: Storage, root: str) -> Evidence | None:
    """Examine a database that a restore is about to replace. Return None if it or the storage is unreadable."""
    with disposing(open_engine(url)) as engine:
        is_missing = engine.dialect.name == "sqlite" and not Path(engine.url.database or "").exists()
        try:
            return None if is_missing else OwnershipStore(engine, storage, root).examine()
        except (sa.exc.SQLAlchemyError, StoreUnavailable, StorageError):  # the restore's report names the problem
            return None


def require_owned(tie: Tie, storage: Storage) -> None:
    """Raise StorageMismatch if the storage was exchanged or taken over after the service started."""
    marker = read_marker(storage)
    if marker is None:
        is_owned = not tie.storage and not tie.is_restored
    else:
        is_owned = Evidence(tie, marker, is_private=_is_private(tie.storage, marker)).is_owned
    if not is_owned:
        raise StorageMismatch("the storage no longer belongs to this database; check it, and restart Muster")


def _is_private(root: str, marker: Marker | None) -> bool:
    if is_external(root):
        return False
    return marker is None or not marker.linked_inode or marker.linked_inode != read_inode(root)


def write_marker(storage: Storage, key: str, engine: Engine, root: str) -> None:
    """Give a storage to the database with this key, whichever owned it before."""
    storage.replace(MARKER, [_encode_marker(key, engine, root)])


def _encode_marker(key: str, engine: Engine, root: str) -> bytes:
    inode = read_inode(root) if is_external(root) else 0
    return json.dumps(asdict(Marker(key, describe_database(engine), locate_database(engine), inode))).encode()


def read_marker(storage: Storage) -> Marker | None:
    """Return a storage's marker. A damaged one has a key that no database has."""
    if (data := storage.read(MARKER)) is None:
        return None
    try:
        fields = json.loads(data)
        key = str(fields["key"])
        place = Place(**fields["place"]) if fields.get("place") else None
        return Marker(key, str(fields["database"]), place, int(fields.get("linked_inode", 0)))
    except (ValueError, KeyError, TypeError):
        return Marker(DAMAGED, f"an unknown database ({MARKER} is damaged)")


def create_key() -> str:
    """Return a new key."""
    return secrets.token_hex(16)


def load_tie(connection: Connection) -> Tie:
    """Return the tie of a database with any schema, or with none."""
    if not sa.inspect(connection).has_table(installation.name):
        return Tie()
    row = connection.execute(sa.select(installation)).one_or_none()
    if row is None:
        return Tie()
    return Tie(row.key, row.storage, row.copied_from, row.is_restored, locate_database(connection.engine))


def ensure_tie(connection: Connection) -> Tie:
    """Return the tie, with a new key if it had none. Other replicas may do this at the same moment."""
    installation.create(connection, checkfirst=True)
    insert = sqlite.insert if connection.dialect.name == "sqlite" else postgresql.insert
    connection.execute(insert(installation).values(id=1, **_build_row(Tie(create_key()))).on_conflict_do_nothing())
    return load_tie(connection)


def save_tie(connection: Connection, tie: Tie) -> Tie:
    """Store a tie, and return it."""
    ensure_tie(connection)
    connection.execute(sa.update(installation).values(_build_row(tie)))
    return tie


def _build_row(tie: Tie) -> dict[str, Any]:
    return {name: value for name, value in asdict(tie).items() if name in installation.c}


def mark_restored(connection: Connection, replaced_key: str = "") -> None:
    """Give a restored database the key of the one that it overwrites, or a new one. The backup's may be in use."""
    save_tie(connection, Tie(replaced_key or create_key(), is_restored=True))


def describe_database(engine: Engine) -> str:
    """Return a database's location, without its user and password."""
    url = engine.url
    if engine.dialect.name == "sqlite":
        return f"{url.database or MAIN} (SQLite)"
    port = f":{url.port}" if url.port else ""
    return f"{url.database} (PostgreSQL at {url.host or url.query.get('host', 'localhost')}{port})"


def _collect(connection: Connection, tables: Collection[str], *columns: sa.Column[Any]) -> set[str]:
    existing = (column for column in columns if column.table.name in tables)
    return {value for column in existing for value in connection.scalars(sa.select(column))}
