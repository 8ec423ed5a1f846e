"""Tracking and rollback of the files that a script writes during training, through Python's audit hooks.

A snapshot retains a version of each written file: a hard link if it was renamed into place, as checkpoints are,
otherwise a copy if its size is at most `MAX_COPY_BYTES`. A journal that outlives the process shows when a restarted
script reads its own earlier output.

A directory scan would see neither reads nor which rank wrote a file. Without rollback, a script that clears its output
directory would lose its best checkpoint while its callback remembers the best score.
"""

import contextlib
import fcntl
import filecmp
import gzip
import json
import os
import re
import shutil
import stat
import threading
import uuid
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from workers.snapshot.continuing import continue_archive, continue_handlers, locate_stream
from workers.snapshot.names import FirstValues
from workers.snapshot.nodes import is_open
from workers.snapshot.streams import ARCHIVE_TYPES, OPEN_STREAMS

MAX_COPY_BYTES = 256 << 20
RETAINED_SNAPSHOTS = 3
JOURNAL_PREFIX = "journal-"
WRITER_THREADS = ("MainThread", "asyn_save_ckpt")
"""Other threads, such as dataset workers that fill a cache, may be in the middle of a write at any step."""
NUMBERED_CHECKPOINT = re.compile(r"-\d+_\d+\.(ckpt|safetensors)$")
"""`ModelCheckpoint` counts these files to rotate them, so those of repeated steps must not exist yet."""
EVENTS = frozenset({"open", "os.rename", "os.remove", "shutil.rmtree", "os.link", "os.symlink", "os.mkdir"})


class Version(msgspec.Struct, frozen=True):
    """A file at the time of a snapshot."""

    path: str
    size: int = -1
    """-1 if the file was deleted."""
    mtime_ns: int = 0
    retained: str = ""
    """The name of the retained content; empty if the file was too large to copy."""
    is_link: bool = False
    position: int | None = None
    """The offset of the script's stream, unless that is at the end."""
    is_folder: bool = False
    link_target: str = ""
    """These two describe other entries than files, for an own loop. Their size is -1."""


class FileTracker:
    """The file accesses of one rank. `store` holds the journals and retained versions of all ranks."""

    def __init__(self, workdir: Path, store: Path, rank: int) -> None:
        self.workdir = workdir.resolve()
        self._workdir = f"{self.workdir}/"
        self.store = store.resolve()
        self.rank = rank
        self._pid = os.getpid()
        self._journal = self.store / f"{JOURNAL_PREFIX}{rank}"
        self.store.mkdir(parents=True, exist_ok=True)
        self._suffix = "/".join(["", *self._workdir.split("/")[-3:]])
        """The end of the working directory's path, /JOB/files/, which is the same on every node."""
        self._own_entries = [
            (self.relocate_path(path), call, flag) for path, call, flag in _read_journal(self._journal)
        ]
        journals = self.store.glob(f"{JOURNAL_PREFIX}*")
        earlier = {self.relocate_path(path) for journal in journals for path, _, _ in _read_journal(journal)}
        self._stale = {path: stamp for path in earlier if (stamp := read_stamp(path))}
        self.earlier_files = dict(self._stale).keys()
        """The files that earlier attempts wrote during or after a training call."""
        self._written: dict[str, bool] = {}
        """Whether each file was last written by a rename."""
        self._destroyed: set[str] = set()
        self._disowned: set[str] = set()
        self._versions: dict[str, Version] = {}
        self._dirty: set[str] = set()
        self._recent: deque[set[str]] = deque()
        self._permanent: set[str] = set()
        self._local = threading.local()
        self.call = -1
        """The index of the latest training call. Files written before the first one are inputs, not outputs."""
        self._opened: set[str] = set()
        self.first_values = FirstValues(self.store / f"first-values-{rank}")
        self._prefix_counts: Counter[str] = Counter()
        self.untracked = ""
        """The first renamed directory or new link, which a rollback cannot reproduce."""
        self.has_made_folders = False
        """Whether a call has created a folder in the working directory. A repeated `os.mkdir` of it would fail."""
        self.stale_read = ""
        """The first output of an earlier attempt that the script has read."""
        self.loop_read = ""
        """The same for the outputs of an own loop. For a training call that follows it, they are inputs."""
        self.is_private = False
        """Whether the process is in a private view of the files, where its accesses do not concern the real ones."""
        self.is_rolling_back = False
        """Whether Muster is undoing an own loop's changes, which are not the script's deletions."""
        self.view_lock = threading.Lock()
        """Held by a thread that needs the real files, to keep the process out of a view."""

    def relocate_path(self, path: str) -> str:
        """Return the current path of a file that an earlier attempt has named."""
        _, suffix, name = path.partition(self._suffix)
        return self._workdir + name if suffix else path

    def relocate(self, versions: Iterable[Version]) -> tuple[Version, ...]:
        """Return the versions with their current paths. An earlier attempt may have had another working directory."""
        return tuple(msgspec.structs.replace(version, path=self.relocate_path(version.path)) for version in versions)

    def names_other_workdir(self, state: bytes) -> bool:
        """Return whether pickled state has a path in an earlier attempt's working directory, which has moved since."""
        return state.count(os.fsencode(self._suffix[:-1])) > state.count(os.fsencode(self._workdir[:-1]))

    def recall_prefix(self, directory: str, requested: str, chosen: str) -> str:
        """Return the prefix that a new `ModelCheckpoint` chose in the first attempt that created it."""
        name = f"{directory}/{requested}".removeprefix(self._workdir)
        self._prefix_counts[name] += 1
        return self.first_values.recall(f"prefix {self._prefix_counts[name]} of {name}", chosen)

    def observe_event(self, event: str, args: tuple[Any, ...]) -> None:
        """Handle an audit event; see `sys.addaudithook`."""
        if event not in EVENTS:
            return
        if os.getpid() != self._pid or self.is_suspended or self.is_private:
            return
        target = args[1] if event in ("os.rename", "os.link", "os.symlink") else args[0]
        # An error here would fail the script's own call, which reports a bad path or a full disk by itself.
        with self.suspended(), contextlib.suppress(OSError, ValueError):
            path = self._resolve(target)
            if path and event == "os.mkdir":
                is_new = path.startswith(self._workdir) and not os.path.lexists(path)
                self.has_made_folders |= is_new and self.call >= 0
            elif path:
                is_directory = event == "os.rename" and Path(os.fsdecode(args[0])).is_dir()
                is_irreversible = is_directory or event.endswith("link")
                if self.call >= 0 and is_irreversible:
                    self.untracked = self.untracked or path.removeprefix(self._workdir)
                flags = args[2] if event == "open" else os.O_WRONLY | os.O_TRUNC
                self._record(event, path, flags)

    def _resolve(self, target: Any) -> str:
        """Return the absolute path of a file, or "" if it is not tracked."""
        if not isinstance(target, str | bytes | os.PathLike):
            return ""
        path = os.path.abspath(os.fsdecode(target))  # noqa: PTH100 - resolve() would cost system calls for each sample
        is_internal = path.startswith((f"{self.store.parent}/", "/proc/", "/dev/"))
        if is_internal and not path.startswith(self._workdir):
            return ""
        return "" if "__pycache__" in path else path

    def _record(self, event: str, path: str, flags: int) -> None:
        if flags & os.O_TRUNC:
            self._destroyed.add(path)
            self._stale.pop(path, None)
        elif not flags & os.O_WRONLY and (stamp := self._stale.get(path)) and stamp == read_stamp(path):
            if path in self.earlier_files:
                self.stale_read = self.stale_read or path.removeprefix(self._workdir)
            else:
                self.loop_read = self.loop_read or path.removeprefix(self._workdir)
        is_write = event in ("open", "os.rename") and flags & (os.O_WRONLY | os.O_RDWR)
        if not is_write or threading.current_thread().name not in WRITER_THREADS:
            return
        self._opened.add(path)
        if self.call < 0:
            return
        is_first = path not in self._written
        self._written[path] = event == "os.rename"
        self._dirty.add(path)
        if is_first:
            accumulates = bool(flags & os.O_APPEND or NUMBERED_CHECKPOINT.search(path))
            with self._journal.open("a") as journal:
                journal.write("\n" + json.dumps([path, self.call, accumulates and not read_stamp(path)]))

    def track(self, path: str, *, is_renamed: bool) -> None:
        """Retain a file at the next capture, although no training call has written it."""
        self._written[path] = is_renamed
        self._dirty.add(path)

    def claim(self, paths: Iterable[str]) -> None:
        """Allow the rollback of files and folders that the job has created or emptied."""
        self._destroyed.update(paths)

    def disown(self, paths: Iterable[str]) -> None:
        """Prevent the rollback of files outside the working directory that other jobs write too."""
        self._disowned.update(paths)

    def set_loop_outputs(self, paths: Iterable[str]) -> None:
        """Replace the outputs of an earlier attempt's own loop, for `loop_read`."""
        self._stale = {path: self._stale[path] for path in self.earlier_files if path in self._stale}
        self._stale |= {path: stamp for path in paths if (stamp := read_stamp(path))}

    def untrack_all(self) -> None:
        """Forget the files of `track`, which are inputs of the training call that follows."""
        self._written.clear()
        self._versions.clear()

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Ignore this thread's file accesses within the context."""
        was_suspended = self.is_suspended
        self._local.is_suspended = True
        try:
            yield
        finally:
            self._local.is_suspended = was_suspended

    @property
    def has_writes(self) -> bool:
        """Whether the script has opened any file for writing."""
        return bool(self._opened)

    @property
    def is_suspended(self) -> bool:
        """Whether this thread's file accesses are Muster's own."""
        return getattr(self._local, "is_suspended", False)

    def capture(self, streams: Iterable[Any], *, is_permanent: bool) -> tuple[Version, ...]:
        """Retain the current version of each written file. `streams`: files that the script holds open."""
        with self.suspended():
            opened = self._open_files(streams)
            for path, stream in opened:
                stream.flush()
                self._written.setdefault(path, False)
            for path, is_renamed in list(self._written.items()):
                known = self._versions.get(path)
                stamp = read_stamp(path)
                if stamp is None:
                    del self._written[path]
                    if known is not None:
                        self._versions[path] = Version(path)
                elif known is None or path in self._dirty or stamp != (known.size, known.mtime_ns):
                    self._versions[path] = self.retain(path, stamp, is_renamed)
            self._dirty.clear()
            self._prune(is_permanent)
        versions = self._versions.copy()
        for path, stream in opened:
            if path in versions:
                versions[path] = _describe_stream(versions[path], stream)
        return tuple(versions.values())

    def _open_files(self, streams: Iterable[Any]) -> list[tuple[str, Any]]:
        # A library may hide its file from the object graph.
        hidden = [each for each in OPEN_STREAMS.list_recorded() if self._resolve(each.name) in self._opened]
        writable = [each for each in (*streams, *hidden) if is_open(each) and each.writable()]
        return [(path, each) for each in writable if (path := self._resolve(_name_file(each)))]

    def retain(self, path: str, stamp: tuple[int, int], is_renamed: bool) -> Version:
        """Store a file's content. `is_renamed`: whether a hard link is enough, as nothing writes it in place."""
        name = uuid.uuid4().hex
        if is_renamed:
            with contextlib.suppress(OSError):  # another file system, or one without hard links
                os.link(path, self.store / name)
                return Version(path, *stamp, name, is_link=True)
        if stamp[0] > MAX_COPY_BYTES:
            return Version(path, *stamp)
        try:
            copy = Path(shutil.copy2(path, self.store / name)).stat()
        except OSError:
            (self.store / name).unlink(missing_ok=True)
            raise
        return Version(path, copy.st_size, copy.st_mtime_ns, name)

    def _prune(self, is_permanent: bool) -> None:
        names = {version.retained for version in self._versions.values() if version.retained}
        if is_permanent:
            self._permanent |= names
            return
        self._recent.append(names)
        if len(self._recent) > RETAINED_SNAPSHOTS:
            for name in self._recent.popleft().difference(self._permanent, *self._recent):
                (self.store / name).unlink(missing_ok=True)

    def find_lost(self, versions: Sequence[Version]) -> str:
        """Return the name of a file that needs a rollback but has no intact version, or ""."""
        for version in versions:
            is_changed = version.size >= 0 and read_stamp(version.path) != (version.size, version.mtime_ns)
            if is_changed and self.owns(version.path) and not self.is_retained(version):
                return version.path.removeprefix(self._workdir)
        return ""

    def owns(self, path: str) -> bool:
        """Return whether a file may be rolled back. Outside the working directory, other jobs may write to it."""
        if path.startswith(self._workdir):
            return True
        return path not in self._disowned and not self._destroyed.isdisjoint([path, *map(str, Path(path).parents)])

    def is_retained(self, version: Version) -> bool:
        """Return whether the content of a version is intact in the store."""
        stamp = read_stamp(str(self.store / version.retained))
        if stamp is None:
            return False
        size, mtime_ns = stamp
        if version.is_link and mtime_ns != version.mtime_ns:  # the script has written to the linked file since
            return False
        return size == version.size

    def restore(self, versions: Sequence[Version], streams: Iterable[Any]) -> None:
        """Roll the files back to a snapshot of the current call."""
        with self.suspended():
            opened = self._open_files(streams)
            for _, stream in opened:
                stream.flush()
            self._versions = {version.path: version for version in versions}
            for version in versions:
                self._restore_file(version)
            self._discard_newer()
            for path, stream in opened:
                if path in self._versions:
                    _continue_stream(stream, self._versions[path])
            continue_handlers(self._versions.__contains__)

    def _restore_file(self, version: Version) -> None:
        path = Path(version.path)
        if version.size < 0:
            if version.path.startswith(self._workdir) and path.is_file():
                path.unlink(missing_ok=True)
            return
        self._written[version.path] = version.is_link
        self._permanent.add(version.retained)
        if self.is_retained(version) and (self.owns(version.path) or not path.exists()):
            _put_back(self.store / version.retained, version)
        if read_stamp(version.path) == (version.size, version.mtime_ns):
            self._stale.pop(version.path, None)

    def _discard_newer(self) -> None:
        """Discard logs and numbered checkpoints created after the snapshot: the repeated steps write them again."""
        for path, call, accumulates in self._own_entries:
            is_newer = accumulates and call == self.call and path not in self._versions
            if is_newer and path.startswith(self._workdir) and path in self._stale:
                del self._stale[path]
                Path(path).unlink(missing_ok=True)


def _find_archive(stream: Any) -> Any:
    """Return the compressing stream that this one is or wraps, or None."""
    binary = getattr(stream, "buffer", stream)
    return binary if isinstance(binary, ARCHIVE_TYPES) else None


def _name_file(stream: Any) -> Any:
    """The streams of bz2 and lzma have no name."""
    return getattr(stream, "name", None) or (_find_archive(stream) and locate_stream(stream))


def _describe_stream(version: Version, stream: Any) -> Version:
    """Add what an open stream needs to continue. Other formats than gzip keep data in memory, so their file is lost."""
    if (archive := _find_archive(stream)) is not None:
        return version if isinstance(archive, gzip.GzipFile) else Version(version.path, version.size)
    with contextlib.suppress(OSError):  # not seekable
        position = os.lseek(stream.fileno(), 0, os.SEEK_CUR)
        # The offset of an appending stream does not affect its writes.
        if position < version.size and not fcntl.fcntl(stream.fileno(), fcntl.F_GETFL) & os.O_APPEND:
            return msgspec.structs.replace(version, position=position)
    return version


def _continue_stream(stream: Any, version: Version) -> None:
    if (archive := _find_archive(stream)) is not None:
        os.lseek(archive.fileno(), 0, os.SEEK_END)
        continue_archive(archive)
    elif version.position is None:
        stream.seek(0, os.SEEK_END)
    else:
        stream.seek(version.position)


def _put_back(source: Path, version: Version) -> None:
    path = Path(version.path)
    path.parent.mkdir(parents=True, exist_ok=True)
    if version.is_link:
        if not source.stat().st_mode & stat.S_IRUSR:  # MindSpore makes a checkpoint write-only before it deletes it
            source.chmod(stat.S_IRUSR)
        is_current = read_stamp(version.path) == (version.size, version.mtime_ns)
        if is_current and (path.samefile(source) or filecmp.cmp(source, path, shallow=False)):
            return
        path.unlink(missing_ok=True)
        with contextlib.suppress(FileExistsError):  # another rank writes the same file
            os.link(source, path)
        return
    if not path.exists() or not filecmp.cmp(source, path, shallow=False):
        if path.exists() and (path.stat().st_nlink > 1 or not os.access(path, os.W_OK)):
            path.unlink()
        # In place, because the script may hold the file open. A deleted file also gets its permissions back.
        (shutil.copyfile if path.exists() else shutil.copy)(source, path)
    os.utime(path, ns=(version.mtime_ns, version.mtime_ns))


def read_stamp(path: str) -> tuple[int, int] | None:
    """Return the size and modification time of a regular file."""
    try:
        status = Path(path).stat()
    except (FileNotFoundError, NotADirectoryError):
        return None
    return (status.st_size, status.st_mtime_ns) if Path(path).is_file() else None


def _read_journal(journal: Path) -> Iterator[tuple[str, int, bool]]:
    if not journal.exists():
        return
    for line in journal.read_text().splitlines():
        with contextlib.suppress(ValueError):  # a line cut short by a crash
            path, call, accumulates = json.loads(line)
            yield path, call, accumulates
