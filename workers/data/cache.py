"""Per-node cache of prepared data, keyed by content, with least-recently-used eviction.

One process writes an entry while the others wait, and publishes it by a rename. Every user holds a shared file lock
that protects the entry from eviction. The kernel releases the locks of a killed process.
"""

import errno
import fcntl
import hashlib
import json
import os
import re
import secrets
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from workers.common.errors import ProgramError, StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.interface import CHUNK_BYTES
from workers.common.wire.progress import STARTUP

FOLDER_VARIABLE = "MUSTER_DATA_CACHE"
LIMIT_VARIABLE = "MUSTER_DATA_CACHE_GIB"
DEFAULT_LIMIT_GIB = 100
MAX_ENTRIES = 2000
MIN_MEMO_BYTES = 16 << 20
"""The digests of files of at least this size are cached."""
MIN_MEMO_AGE_SECONDS = 2.0
"""A file that was modified more recently could change again without getting a new timestamp."""
POLL_SECONDS = 1.0
Writer = Callable[[Path], object]
OnBytes = Callable[[int], None]


@dataclass(frozen=True, slots=True)
class CacheEntry:
    """A complete cache entry, protected from eviction until it is released or the process exits."""

    folder: Path
    lock: int

    def release(self) -> None:
        """Allow eviction."""
        os.close(self.lock)


class Cache:
    """The entries in one folder. Each has `data` once it is complete, and `size` if it outlives its users."""

    def __init__(self, root: Path | None = None) -> None:
        self._entries = (root or find_cache_root()).absolute() / "entries"

    def open(self, key: str, write: Writer, on_bytes: OnBytes = lambda count: None, *, keep: bool = True) -> CacheEntry:
        """Return an entry, and call `write` with an empty folder if it is missing.

        `on_bytes` receives the entry's growth, whichever process writes it. Without `keep`, the entry is evicted once
        it is unused. Raises StorageError if the cache is full or unwritable.
        """
        place = self._entries / key
        try:
            entry = CacheEntry(place / "data", _lock_shared(place / "users"))
        except OSError as error:
            raise self._unwritable(error) from error
        try:
            if not entry.folder.exists():
                with _watching_growth(place / "partial", on_bytes), locked(place / "writer"):
                    if not entry.folder.exists():
                        self._build(place, write, keep)
        except BaseException as error:
            entry.release()
            if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise self._unwritable(error) from error
            raise
        return entry

    def _unwritable(self, error: OSError) -> StorageError:
        return StorageError(Reason.of("data_cache_unwritable", folder=str(self._entries.parent), why=error))

    def _build(self, place: Path, write: Writer, keep: bool) -> None:
        staging = place / "partial"
        shutil.rmtree(staging, ignore_errors=True)  # left by a killed writer
        self._evict()
        staging.mkdir()
        try:
            write(staging)
            _flush(staging)
            if keep:
                (place / "size").write_text(str(_measure_folder(staging)))
            staging.rename(place / "data")
        finally:
            shutil.rmtree(staging, ignore_errors=True)
        self._evict()

    def _evict(self) -> None:
        """Remove unused entries that are incomplete, or exceed the limit or half of the available disk space."""
        entries = []
        for place in self._entries.iterdir():
            try:
                entries.append(((place / "users").stat().st_mtime_ns, int((place / "size").read_text()), place))
            except (OSError, ValueError):
                _remove_if_unused(place)
        total = sum(size for _, size, _ in entries)
        count = len(entries)
        limit = min(_read_limit(), (total + shutil.disk_usage(self._entries).free) / 2)
        for _, size, place in sorted(entries):
            is_over_limit = total > limit or count > MAX_ENTRIES
            if is_over_limit and _remove_if_unused(place):
                total -= size
                count -= 1


def cached_folder(name: str, files: Sequence[Path], options: Mapping[str, Any], write: Writer) -> Path:
    """Return the folder that `write` fills, once per node for this name, these JSON options and file contents.

    The folder stays valid until this process exits. Its growth counts as startup progress.
    """
    stamps = _stamp_all(files)
    inputs = json.dumps([name, digest_files(files), dict(options)], sort_keys=True, default=os.fspath)

    def write_checked(folder: Path) -> None:
        write(folder)
        if changed := stamps ^ _stamp_all(files):
            raise ProgramError(Reason.of("data_changed", file=str(min(changed)[0])))

    with STARTUP.track("indexing"):
        return Cache().open(make_key(name, inputs), write_checked, partial(STARTUP.advance, "indexing")).folder


def make_key(name: str, inputs: object) -> str:
    """Return an entry's folder name: a readable prefix and a digest of `repr(inputs)`."""
    return f"{re.sub('[^A-Za-z0-9]+', '-', name)[:40]}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:32]}"


def digest_files(files: Sequence[Path]) -> str:
    """Return a SHA-256 of the contents of files and folders, wherever they are. For one file it equals `sha256sum`."""
    with STARTUP.track("hashing"):
        digests = [_digest_path(Path(str(path))) for path in files]
    return digests[0] if len(digests) == 1 else hashlib.sha256(" ".join(digests).encode()).hexdigest()


def find_cache_root() -> Path:
    """Return the configured cache folder, else the user's, or a temporary one if the home folder is read-only."""
    if configured := os.environ.get(FOLDER_VARIABLE):
        return Path(configured).absolute()
    with suppress(OSError, RuntimeError):
        root = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "muster" / "data"
        root.mkdir(parents=True, exist_ok=True)
        if os.access(root, os.W_OK):
            return root
    root = Path(tempfile.gettempdir()) / f"muster-data-{os.getuid()}"
    root.mkdir(mode=0o700, exist_ok=True)
    return root if root.lstat().st_uid == os.getuid() else Path(tempfile.mkdtemp(prefix=root.name))


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Hold an exclusive lock on a file."""
    with path.open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # closing is not enough if a forked child has the descriptor


def _read_limit() -> float:
    text = os.environ.get(LIMIT_VARIABLE) or str(DEFAULT_LIMIT_GIB)
    if not re.fullmatch(r"\d+(\.\d+)?", text):
        raise ProgramError(Reason.of("data_cache_limit", value=repr(text)))
    return float(text) * (1 << 30)


def _lock_shared(path: Path) -> int:
    """Lock an entry and record its use. Retries if it is being evicted."""
    while True:
        path.parent.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):
            path.parent.mkdir()
        with suppress(FileNotFoundError), path.open("a+") as file:
            fcntl.flock(file, fcntl.LOCK_SH)
            if os.path.samestat(os.fstat(file.fileno()), path.stat()):
                os.utime(path)
                return os.dup(file.fileno())


def _remove_if_unused(place: Path) -> bool:
    trash = place.with_name(f"evicted-{secrets.token_hex(8)}")
    try:
        with (place / "users").open("a") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not os.path.samestat(os.fstat(file.fileno()), (place / "users").stat()):
                return False
            place.rename(trash)
    except OSError:  # in use, or another process has evicted it
        return False
    shutil.rmtree(trash, ignore_errors=True)
    return True


@contextmanager
def _watching_growth(folder: Path, on_bytes: OnBytes) -> Iterator[None]:
    done = threading.Event()

    def watch() -> None:
        reported = 0
        scan_seconds = 0.0
        while not done.wait(POLL_SECONDS + 5 * scan_seconds):
            began = time.monotonic()
            size = _measure_folder(folder)
            scan_seconds = time.monotonic() - began
            if size > reported:
                on_bytes(size - reported)
            reported = size

    thread = threading.Thread(target=watch, name="cache-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def _list_files(path: Path) -> list[Path]:
    if not path.is_dir():
        return [path]
    folders = (item for item in os.walk(path, followlinks=True) if not item[0].endswith("/__pycache__"))
    return sorted(Path(folder, name) for folder, _, names in folders for name in names)


def _measure_folder(folder: Path) -> int:
    """Return the allocated bytes, which also grow while a preallocated array is filled."""
    total = 0
    for path in _list_files(folder):
        with suppress(OSError):  # the writer has removed it
            total += path.lstat().st_blocks * 512
    return total


def _flush(folder: Path) -> None:
    """Make the files durable, so that a power failure cannot leave a published entry incomplete."""
    files = _list_files(folder)
    if len(files) > 100:  # one journal commit instead of one per file
        os.sync()
        return
    for path in files:
        with path.open("rb") as file:
            os.fsync(file.fileno())


def _stamp(path: Path) -> tuple[int, ...]:
    status = path.stat()
    # Uploaded files are read-only, and every new hard link to them changes their ctime.
    changed = status.st_ctime_ns if status.st_mode & 0o222 or status.st_nlink == 1 else 0
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, changed


def _stamp_all(paths: Sequence[Path]) -> set[tuple[Path, tuple[int, ...]]]:
    """Return the files' stamps without the ctime, which also changes when an upload is evicted from the cache."""
    return {(file, _stamp(file)[:-1]) for path in paths for file in _list_files(Path(str(path)))}


def _digest_path(path: Path) -> str:
    if path.is_dir():
        members = [(file.relative_to(path).as_posix(), _digest_path(file)) for file in _list_files(path)]
        return hashlib.sha256(json.dumps(members).encode()).hexdigest()
    stamp = _stamp(path)
    *_, size, modified, changed = stamp
    if size < MIN_MEMO_BYTES or time.time() - max(modified, changed) / 1e9 < MIN_MEMO_AGE_SECONDS:
        return _hash_file(path)
    entry = Cache().open(make_key("digest", stamp), lambda folder: (folder / "sha256").write_text(_hash_file(path)))
    try:
        return (entry.folder / "sha256").read_text()
    finally:
        entry.release()


def _hash_file(path: Path) -> str:
    total = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            total.update(chunk)
            STARTUP.advance("hashing", len(chunk))
    return total.hexdigest()
