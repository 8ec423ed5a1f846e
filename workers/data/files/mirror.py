"""A node's copy of a script's working directory, which is mirrored to the storage.

A plain script's ranks share the copy. Any of them may restore or upload it, under a file lock. An upload first copies
the changed files to a staging folder, so that it stores them as they were at one time, however slow the store is.
"""

import json
import logging
import os
import shutil
import stat
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from pathlib import Path

from workers.common.errors import StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.workspace import FILES, RESUME, Index, StoredWorkspace, WorkspaceEntry
from workers.common.storage.folder import FolderStorage
from workers.common.storage.interface import Chunk
from workers.common.storage.threads import map_ahead
from workers.common.wire.progress import STARTUP
from workers.data.cache import locked
from workers.data.descriptors import list_child_writers, list_own_writers
from workers.data.files.file_tree import (
    Stamp,
    create_path,
    describe_path,
    hash_chunks,
    make_stamp,
    read_chunks,
    scan_folders,
    scan_tree,
)

MAX_PASSES = 5
"""A file that never stops changing, such as a log, ends the staging after this many scans."""
CLOCK_TICK_SECONDS = 0.02
"""File times are this coarse. A write after this delay is sure to change them."""
PARALLEL_FILES = 8
MAX_PARALLEL_FILE_BYTES = 4 << 20
"""Larger files are transferred one at a time, since the storage splits each into parallel requests."""
log = logging.getLogger(__name__)


@dataclass(slots=True)
class UploadState:
    """What the ranks of a node have uploaded in one generation."""

    generation: int
    rank: int
    """The rank that restored the directory, which identifies the node."""
    blobs: dict[str, str]
    """The keys of the stored contents, by checksum."""
    number: int = 0
    """The number of uploads begun."""
    owned: list[str] = field(default_factory=list)
    """The keys that this node has written, and deletes once they are replaced."""
    changes: dict[str, tuple[Stamp, WorkspaceEntry]] = field(default_factory=dict)
    """The published differences from the restored state."""


class Mirror:
    """One rank's handle on the node's copy in `root`. See `scan_folders` for `folders`."""

    def __init__(self, stored: StoredWorkspace, root: Path, generation: int, folders: Sequence[str] = (FILES,)) -> None:
        self._folders = folders
        self._stored = stored
        self._root = root.resolve()
        self._generation = generation
        self.files = self._root / FILES
        self.resume = self._root / RESUME
        self._staging = self._root / "staging"
        self.untracked: Callable[[], AbstractContextManager[None]] = nullcontext
        """Hides the mirror's file accesses from the tracking of the script's."""
        self.rewritten: set[Path] = set()
        """The files that were open for writing when `take_over` gave them other contents."""
        self._base: Index = {}
        self._held: set[str] = set()
        """The blobs that a checkpoint may still be copying."""

    def restore(self, code: Path, rank: int) -> bool:
        """Build the copy from the job's code folder and the stored changes. Return False if another rank has."""
        with self._lock():
            if self._load_state() is not None:
                return False
            base = self._stored.start_generation(self._generation)
            for name in (FILES, RESUME):
                FolderStorage(self._root).delete_tree(name)
            with STARTUP.track("copying"):
                shutil.copytree(code, self.files, symlinks=True, copy_function=_copy_writable)
            self.resume.mkdir()
            self._download({name: entry for name, entry in base.items() if name.startswith((FILES, RESUME))})
            self._begin_uploads(base, self._scan(), rank)
        return True

    def take_over(self, inputs: dict[str, Stamp], rank: int) -> None:
        """Apply the stored changes to a copy in which a script already runs. `inputs` are its files before that."""
        with self._lock():
            base = self._stored.start_generation(self._generation)
            self.resume.mkdir(exist_ok=True)
            files = {self._locate(name): entry for name, entry in base.items() if entry.kind == "file"}
            opened = files.keys() & {each.path for each in (*list_own_writers(), *list_child_writers())}
            self.rewritten |= {path for path in opened if _hash_file(path) != files[path].digest}
            self._download(base, opened)
            unchanged = {name: stamp for name, stamp in inputs.items() if name not in base}
            found = self._scan()
            downloaded = {name: stamp for name, stamp in found.items() if name in base}
            # The next rank's script creates its new files again, so their removal must be stored too.
            self._begin_uploads(base, dict.fromkeys(found, Stamp(0)) | unchanged | downloaded, rank)

    def list_changed(self) -> dict[str, Stamp]:
        """Return the paths that differ from the restored state."""
        return {name: stamp for name, stamp in self._scan().items() if stamp != self._restored.get(name)}

    def hold_index(self) -> Index:
        """Return the uploaded state, and keep its blobs until the next call. Upload again what the storage has lost."""
        while True:
            state = self._load_state()
            assert state is not None, "no other process uses this copy"
            index = self._base | _locate_blobs(state, state.changes)
            self._held = {entry.target for entry in index.values() if entry.kind == "file"}
            indexes = (
                self._stored.name_base(self._generation),
                *(key for key in state.owned if key.endswith(".changes")),
            )
            if self._stored.has_keys([*indexes, *self._held]):
                return index
            self._forget_uploads(state)
            self.upload()

    def _forget_uploads(self, state: UploadState) -> None:
        """Make the next upload include every file."""
        files = {name for name, entry in self._base.items() if entry.kind == "file"}
        self._restored.update(dict.fromkeys(files, Stamp(0)))
        self._base = {name: entry for name, entry in self._base.items() if name not in files}
        self._stored.start_generation(self._generation, self._base)
        with self._lock():
            self._save_state(replace(state, blobs={}, changes={}))

    @property
    def is_superseded(self) -> bool:
        """Whether a later generation has started, after which this one's uploads do not count."""
        return self._stored.is_superseded(self._generation)

    def _begin_uploads(self, base: Index, stamps: dict[str, Stamp], rank: int) -> None:
        self._base = base
        (self._root / "restored.json").write_text(json.dumps(stamps))
        blobs = {entry.digest: entry.target for entry in base.values() if entry.kind == "file"}
        self._save_state(UploadState(self._generation, rank, blobs))

    @contextmanager
    def _lock(self) -> Iterator[None]:
        """Exclude the node's other ranks, and report a disk error as a storage error, which is retried."""
        try:
            self._root.mkdir(parents=True, exist_ok=True)
            with self.untracked(), locked(self._root / "lock"):
                yield
        except OSError as error:
            raise StorageError(Reason.of("workspace_disk_error", folder=self._root, why=error)) from error

    def _download(self, index: Index, opened: Collection[Path] = ()) -> None:
        def read(name: str) -> Iterator[Chunk]:
            for chunk in self._stored.read_file(name, index[name]):
                STARTUP.advance("restoring", len(chunk))
                yield chunk

        def write(name: str) -> None:
            path = self._locate(name)
            (_rewrite_file if path in opened else create_path)(path, index[name], read(name))

        sizes = {name: entry.size for name, entry in index.items() if entry.kind == "file"}
        for name in sorted(index.keys() - sizes.keys(), key=lambda name: (index[name].kind != "deleted", name)):
            create_path(self._root / name, index[name], ())
        with STARTUP.track("restoring", sum(sizes.values())):
            _transfer(write, sizes)

    def upload(self) -> None:
        """Make all changes so far durable. After a StorageError, it may be called again."""
        with self._lock():
            state = self._load_state()
            if state is None:  # a later generation has taken over the directory
                return
            self._staging.mkdir(exist_ok=True)
            try:
                changes = self._stage_changes(state)
                if changes != state.changes:
                    self._publish(state, changes)
            finally:
                shutil.rmtree(self._staging)
                self._save_state(state)

    def _stage_changes(self, state: UploadState) -> dict[str, tuple[Stamp, WorkspaceEntry]]:
        """Return the differences from the restored state. Scan again until no file has changed during the copying."""
        changes = dict(state.changes)
        for _ in range(MAX_PASSES):
            found = self._scan()
            changed = {name: stamp for name, stamp in found.items() if stamp != self._restored.get(name)}
            changes = {name: change for name, change in changes.items() if name in changed}
            pending = [name for name, stamp in changed.items() if name not in changes or changes[name][0] != stamp]
            if not pending:
                break
            time.sleep(CLOCK_TICK_SECONDS)
            digests = {stamp: entry.digest for stamp, entry in changes.values()}  # hard links have equal stamps
            for name in pending:
                change = self._stage(name, changed[name], digests)
                if change is not None:
                    changes[name] = change
                    staged_stamp, entry = change
                    digests[staged_stamp] = entry.digest
        deleted = self._restored.keys() - found.keys()
        return changes | dict.fromkeys(deleted, (Stamp(0), WorkspaceEntry("deleted")))

    def _stage(self, name: str, stamp: Stamp, digests: dict[Stamp, str]) -> tuple[Stamp, WorkspaceEntry] | None:
        """Copy a file to the staging folder. Return None if it was removed or overwritten meanwhile."""
        try:
            if not stat.S_ISREG(stamp.mode) or stamp in digests:
                return stamp, describe_path(self._root, name, stamp, digests.get(stamp, ""))
            with (self._root / name).open("rb", 0) as file, (self._staging / "next").open("wb") as copy:
                stamp = make_stamp(os.fstat(file.fileno()))
                digest = hash_chunks(read_chunks(file, stamp.size), copy.write)
                is_unchanged = make_stamp(os.fstat(file.fileno())) == stamp
                is_intact = is_unchanged or hash_chunks(read_chunks(file, stamp.size)) == digest  # as after an append
                if copy.tell() != stamp.size or not is_intact:
                    return None
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
            return None
        except PermissionError as error:
            log.warning("Muster: a file is not uploaded: %s", error)
            return None
        (self._staging / "next").replace(self._staging / digest)
        return stamp, describe_path(self._root, name, stamp, digest)

    def _publish(self, state: UploadState, changes: dict[str, tuple[Stamp, WorkspaceEntry]]) -> None:
        """Upload the new contents and then the index, and delete what that replaces."""
        state.number += 1
        version = self._generation, state.rank, state.number
        sizes = {entry.digest: entry.size for _, entry in changes.values() if entry.kind == "file"}

        def upload_blob(digest: str) -> None:
            key = self._stored.name_blob(*version, digest)
            with (self._staging / digest).open("rb") as file:
                self._stored.storage.put_stream(key, read_chunks(file, sizes[digest]))
            state.owned.append(key)
            state.blobs[digest] = key

        _transfer(upload_blob, {digest: size for digest, size in sizes.items() if digest not in state.blobs})
        published = self._stored.publish_changes(*version, _locate_blobs(state, changes))
        unused = set(state.owned) - {state.blobs[digest] for digest in sizes} - self._held
        state.changes = changes
        state.owned = [published, *(key for key in state.owned if key not in unused)]
        state.blobs = {digest: key for digest, key in state.blobs.items() if key not in unused}
        self._stored.delete_unused(self._generation, sorted(unused, reverse=True))  # the index before its blobs

    def _locate(self, name: str) -> Path:
        """Return a stored file's path as /proc names it."""
        top, _, rest = name.partition("/")
        return (self._root / top).resolve() / rest

    def _scan(self) -> dict[str, Stamp]:
        # The journals in RESUME come last, so that they cover every file found.
        return scan_folders(self._root, self._folders) | scan_tree(self._root, RESUME)

    @cached_property
    def _restored(self) -> dict[str, Stamp]:
        """The stamps at the start of the generation."""
        return {name: Stamp(*stamp) for name, stamp in json.loads((self._root / "restored.json").read_text()).items()}

    def _load_state(self) -> UploadState | None:
        """Return the upload state, or None if the directory does not belong to this generation."""
        path = self._root / "uploaded.json"
        if not path.exists():
            return None
        fields = json.loads(path.read_text())
        if fields["generation"] != self._generation:
            return None
        changes = {name: (Stamp(*stamp), WorkspaceEntry(**entry)) for name, (stamp, entry) in fields["changes"].items()}
        return UploadState(**fields | {"changes": changes})

    def _save_state(self, state: UploadState) -> None:
        (self._root / "uploaded.partial").write_text(json.dumps(asdict(state)))
        (self._root / "uploaded.partial").replace(self._root / "uploaded.json")


def _locate_blobs(state: UploadState, changes: dict[str, tuple[Stamp, WorkspaceEntry]]) -> Index:
    """Return the index of uploaded changes."""
    return {
        name: replace(entry, target=state.blobs[entry.digest]) if entry.digest else entry
        for name, (_, entry) in changes.items()
    }


def _rewrite_file(path: Path, entry: WorkspaceEntry, content: Iterable[Chunk]) -> None:
    """Replace a file's content in place, so that its open descriptors and memory mappings stay valid."""
    path.chmod(entry.mode | stat.S_IRUSR | stat.S_IWUSR)
    with path.open("r+b") as file:
        file.writelines(content)
        file.truncate()
    path.chmod(entry.mode)
    os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns))


def _hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hash_chunks(read_chunks(file, path.stat().st_size))


def _copy_writable(source: str, target: str) -> None:
    """Copy a file of the code folder. Uploaded data is read-only there, because it is linked from the node's cache."""
    shutil.copy(source, target)
    status = Path(target).stat()
    Path(target).chmod(status.st_mode | stat.S_IWUSR)
    STARTUP.advance("copying", status.st_size)


def _transfer(copy: Callable[[str], None], sizes: dict[str, int]) -> None:
    """Call `copy` with each name, in parallel for small files."""
    small = [name for name, size in sizes.items() if size <= MAX_PARALLEL_FILE_BYTES]
    for _ in map_ahead(copy, small, PARALLEL_FILES):
        pass
    for name in sizes.keys() - set(small):
        copy(name)
