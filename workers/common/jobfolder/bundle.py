"""Code bundles: content-addressed zip archives, with validation and safe extraction.

Sorted names and fixed timestamps give the same files the same SHA-256. Uploaded archives may come from any tool, so
`files` validates them. Hosts import this module, so it uses no third-party libraries.
"""

import contextlib
import hashlib
import io
import math
import posixpath
import re
import shutil
import stat
import struct
import tempfile
import time
import zipfile
import zlib
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from workers.common.errors import WorkerError
from workers.common.jobfolder.python_syntax import inspect_source
from workers.common.messages.reason import Reason

if TYPE_CHECKING:  # the light client has no storage
    from workers.common.storage.interface import Storage

MAX_FILES = 2000
MAX_ENTRY = 1200
"""Maximum size of a central directory entry, including the file name, in bytes."""
MAX_EXTRA_FIELDS = 32
"""Per file. Archivers write a few, and zipfile parses them in quadratic time."""
END = b"PK\x05\x06"
"""Signature of the end of central directory record (APPNOTE 4.3.16)."""
ENTRY = b"PK\x01\x02"
"""Signature of a central directory entry (APPNOTE 4.3.12)."""
ENTRY_BYTES = 46
END_64 = b"PK\x06\x07"
MAX_BYTES = 64 << 20
MAX_ARCHIVE = MAX_BYTES + (8 << 20)
"""Allows for incompressible files and for file names, which are stored twice."""
MAX_SOURCE = 1 << 20
"""Size limit of the entry module, in bytes. Parsing it needs several hundred times as much memory."""
MAX_CHECK_SECONDS = 0.2
"""CPU time for which a check may read an archive. A deflate stream of tiny blocks is very slow to decompress."""
PIECE_BYTES = 64 << 10
DATE = (1980, 1, 1, 0, 0, 0)
UNNAMEABLE = re.compile("[\x00-\x1f\x7f\ud800-\udfff]")
UNREADABLE = (
    zipfile.BadZipFile,
    zlib.error,
    struct.error,
    EOFError,
    OverflowError,
    RuntimeError,  # encrypted, or a kind of zip that Python does not read
    ValueError,  # a name in no known encoding, an offset outside the archive
    KeyError,
)


class BundleError(WorkerError):
    """A folder or archive is not a valid bundle. The message names the file and the remedy."""


class SlowArchive(BundleError):
    """Reading an archive exceeded its CPU time limit."""


class _TimedReader(io.BytesIO):
    """An archive's bytes, which can be read until the thread's CPU time reaches `deadline`."""

    deadline = math.inf

    def read(self, size: int | None = -1, /) -> bytes:
        if time.thread_time() > self.deadline:
            raise SlowArchive(Reason.of("bundle_slow"))
        return super().read(size)


def key(digest: str) -> str:
    """Return a bundle's storage key."""
    return f"bundles/{digest}.zip"


def digest_of(data: bytes) -> str:
    """Return the SHA-256 that names a bundle."""
    return hashlib.sha256(data).hexdigest()


def archive(folder: Path, paths: Iterable[Path]) -> tuple[str, bytes]:
    """Zip the files and return the digest and bytes. Raises BundleError for an invalid file name."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as zipped:
        for path in sorted(paths):
            name = path.relative_to(folder).as_posix()
            check_name(name)
            info = zipfile.ZipInfo(name, DATE)
            if path.stat().st_mode & stat.S_IXUSR:
                info.external_attr = (stat.S_IFREG | 0o700) << 16
            zipped.writestr(info, path.read_bytes())
    data = buffer.getvalue()
    return digest_of(data), data


def files(data: bytes) -> dict[str, bytes]:
    """Return file contents by relative name. Raises BundleError for a corrupt archive or an unsafe path."""
    with _open_archive(data) as readers:
        return {name: b"".join(read()) for name, read in readers.items()}


def check_archive(data: bytes) -> None:
    """Raise BundleError for an unsafe path, or for corruption that is found within MAX_CHECK_SECONDS."""
    for extra in _check_directory(data):  # only for an upload, because earlier releases stored such bundles
        _check_extra_fields(extra)
    # Files that are not reached in time are accepted. `unpack` verifies all of them.
    with contextlib.suppress(SlowArchive), _open_archive(data, MAX_CHECK_SECONDS) as readers:
        for read in readers.values():
            deque(read(), maxlen=0)


@contextlib.contextmanager
def _open_archive(data: bytes, seconds: float = math.inf) -> Iterator[dict[str, Callable[[], Iterator[bytes]]]]:
    """Validate the archive's directory, and yield a function that reads each file in pieces, by relative name.

    The functions raise SlowArchive once they have used `seconds` of CPU time together.
    """
    try:
        _check_directory(data)
        with zipfile.ZipFile(source := _TimedReader(data)) as archive:
            infos = archive.infolist()
            _check_sizes(len(infos), sum(info.file_size for info in infos))
            if sum(info.compress_size for info in infos) > len(data):
                raise BundleError(Reason.of("bundle_overlap"))
            for info in infos:
                _check_member(info)
            plain = [(posixpath.normpath(info.filename), info) for info in infos if not info.is_dir()]
            _check_path_collisions([name for name, _ in plain])
            source.deadline = time.thread_time() + seconds
            yield {name: partial(_read_pieces, archive, info) for name, info in plain}
    except UNREADABLE as error:
        raise BundleError(Reason.of("bundle_unreadable", why=error)) from error


def has_file(data: bytes, name: str) -> bool:
    """Return whether the bundle is readable and contains the file."""
    try:
        with _open_archive(data) as readers:
            return name in readers
    except BundleError:
        return False


def read_file(data: bytes, name: str) -> bytes:
    """Return the content of a file in the bundle, or b"" if there is none. Raises BundleError."""
    return _read_first(data, name)[1]


def read_files(data: bytes, names: Collection[str]) -> dict[str, bytes]:
    """Return the content of those named files that the bundle contains. Raises BundleError."""
    with _open_archive(data, MAX_CHECK_SECONDS) as readers:
        return {name: b"".join(readers[name]()) for name in names if name in readers}


def _read_first(data: bytes, *wanted: str) -> tuple[str | None, bytes, list[str]]:
    """Return the name and content of the first wanted file that exists, or None and b"", and all file names."""
    with _open_archive(data, MAX_CHECK_SECONDS) as readers:
        name = next((name for name in wanted if name in readers), None)
        return name, b"" if name is None else b"".join(readers[name]()), sorted(readers)


def check_program(data: bytes, program: str) -> None:
    """Raise BundleError unless the bundle defines the entry point `program`."""
    module, _, function = program.partition(":")
    stem = module.replace(".", "/")
    name, source, listed = _read_first(data, f"{stem}.py", f"{stem}/__init__.py")
    if name is None:
        raise BundleError(Reason.of("bundle_no_module", name=module, file=stem, files=", ".join(listed[:8])))
    names = _inspect_module(name, source)
    if not names & {function, "*", "__getattr__"}:
        raise BundleError(Reason.of("bundle_no_function", file=name, name=function))


def check_script(data: bytes, words: Sequence[str]) -> None:
    """Raise BundleError unless the entry point of a parsed launch command is valid Python."""
    is_module = words[0] == "-m"
    is_shell = words[0] == "bash"
    if is_module:
        wanted = f"{words[1].replace('.', '/')}.py"
    elif is_shell:
        wanted = words[1]
    else:
        wanted = words[0]
    name, source, listed = _read_first(data, wanted)
    if name is None and is_module:  # it may be installed, or on PYTHONPATH
        return
    if name is None:
        scripts = ", ".join([item for item in listed if item.endswith(".py")][:8])
        raise BundleError(Reason.of("bundle_no_script", file=wanted, files=scripts or "none"))
    if is_shell:
        raise BundleError(Reason.of("command_shell_script", name=name))
    _inspect_module(name, source)


@lru_cache(maxsize=8)  # a hyperparameter sweep submits the same code many times
def _inspect_module(name: str, source: bytes) -> frozenset[str]:
    """Return the names that a bundled file binds. Raises BundleError if it is too large or not valid Python."""
    if len(source) > MAX_SOURCE:
        raise BundleError(Reason.of("bundle_source_too_large", file=name, size=len(source), most=MAX_SOURCE))
    found = inspect_source(name, source)
    if isinstance(found, str):
        raise BundleError(found)
    return found


def unpack(storage: "Storage", digest: str, target: Path) -> Path:
    """Unpack a stored bundle into `target`, unless that exists. BundleError if the bundle is missing or has changed."""
    if target.is_dir():
        return target
    data = storage.read(key(digest))
    if data is None:
        raise BundleError(f"bundle {digest} is not in the storage")
    if digest_of(data) != digest:
        raise BundleError(f"bundle {digest} is corrupt in storage: checksum mismatch")
    target.parent.mkdir(parents=True, exist_ok=True)
    # Extract to a temporary directory and rename it, so that a crash cannot leave a partial bundle.
    staging = Path(tempfile.mkdtemp(prefix=f".{target.name}-", dir=target.parent))
    try:
        for name, content in files(data).items():
            (staging / name).parent.mkdir(parents=True, exist_ok=True)
            (staging / name).write_bytes(content)
        for name in _list_executables(data):
            with contextlib.suppress(OSError):  # a file system may give all files one mode
                (staging / name).chmod(0o700)
        staging.rename(target)
    except OSError:
        shutil.rmtree(staging)
        if not target.is_dir():  # otherwise another host was faster, with the same content
            raise
    return target


def _list_executables(data: bytes) -> list[str]:
    """Return the names of the executable files in a validated archive."""
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        infos = [info for info in archive.infolist() if not info.is_dir()]
    return [info.filename for info in infos if info.external_attr >> 16 & stat.S_IXUSR]


def _check_sizes(count: int, size: int) -> None:
    if count > MAX_FILES:
        raise BundleError(Reason.of("bundle_file_count", count=count, most=MAX_FILES))
    if size > MAX_BYTES:
        raise BundleError(Reason.of("bundle_too_large", size=size, most=MAX_BYTES))


def _check_directory(data: bytes) -> list[bytes]:
    """Reject an oversized central directory before zipfile parses it, and return each entry's extra fields."""
    end = data.rfind(END)
    if end >= 20 and data[end - 20 : end - 16] == END_64:
        raise BundleError(Reason.of("bundle_zip64"))
    size = int.from_bytes(data[end + 12 : end + 16], "little") if end >= 0 else 0
    if size > MAX_FILES * MAX_ENTRY:
        raise BundleError(Reason.of("bundle_directory_too_large", most=MAX_FILES))
    extras = []
    offset = end - size
    while 0 <= offset <= end - ENTRY_BYTES and data.startswith(ENTRY, offset):
        name_bytes, extra_bytes, comment_bytes = struct.unpack_from("<HHH", data, offset + 28)
        offset += ENTRY_BYTES + name_bytes + extra_bytes
        extras.append(data[offset - extra_bytes : offset])
        offset += comment_bytes
    _check_sizes(len(extras), 0)
    return extras


def _check_extra_fields(extra: bytes) -> None:
    offset = 0
    for _ in range(MAX_EXTRA_FIELDS):
        offset += 4 + int.from_bytes(extra[offset + 2 : offset + 4], "little")
        if offset >= len(extra):
            return
    raise BundleError(Reason.of("bundle_extra_fields", most=MAX_EXTRA_FIELDS))


def _check_member(info: zipfile.ZipInfo) -> None:
    check_name(info.orig_filename)  # `filename` ends at a NUL
    if info.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
        raise BundleError(Reason.of("bundle_compression", file=info.filename, method=info.compress_type))
    kind = stat.S_IFMT(info.external_attr >> 16)
    if kind == stat.S_IFLNK:
        raise BundleError(Reason.of("bundle_link", file=info.filename))
    if kind not in (0, stat.S_IFREG, stat.S_IFDIR):
        raise BundleError(Reason.of("bundle_special_file", file=info.filename))


def check_name(name: str) -> None:
    """Raise BundleError unless a relative file name is safe to create on any node."""
    if UNNAMEABLE.search(name):
        raise BundleError(Reason.of("file_name_characters", file=name))
    parts = set(name.split("/"))
    leaves_folder = name.startswith("/") or ".." in parts
    is_folder_itself = parts <= {"", "."}
    if leaves_folder or is_folder_itself or "\\" in name:
        raise BundleError(Reason.of("file_name_outside", file=name))
    if len(name.encode()) > 1024 or max(map(len, name.encode().split(b"/"))) > 255:
        raise BundleError(Reason.of("file_name_too_long", file=name[:80]))


def _check_path_collisions(names: list[str]) -> None:
    if twice := [name for name, count in Counter(names).items() if count > 1]:
        raise BundleError(Reason.of("bundle_duplicate", file=twice[0]))
    ordered = sorted(names)
    for name in names:
        place = bisect_left(ordered, f"{name}/")
        if place < len(ordered) and ordered[place].startswith(f"{name}/"):
            raise BundleError(Reason.of("bundle_path_collision", file=name, name=ordered[place]))


def _read_pieces(archive: zipfile.ZipFile, info: zipfile.ZipInfo) -> Iterator[bytes]:
    size = 0
    with archive.open(info) as member:
        # Small pieces bound the memory and the CPU time of each call. zipfile stops at the declared size.
        while piece := member.read(PIECE_BYTES):
            size += len(piece)
            yield piece
    if size != info.file_size:
        raise BundleError(Reason.of("bundle_size_mismatch", file=info.filename, size=size, wanted=info.file_size))
