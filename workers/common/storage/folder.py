"""Write-once object storage in a local or shared folder.

Uses only the standard library, because the API and the controller also import it.
"""

import contextlib
import ctypes
import errno
import hashlib
import os
import secrets
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import BinaryIO, TypeVar

from workers.common.errors import DiskUnwritable, StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.disks import explain_write_error
from workers.common.storage.interface import CHUNK_BYTES, Chunk, StoredObject

NO_LINKS = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS, errno.EMLINK})
"""Errors of link(2) on file systems without hard links, or at their limit."""
NO_RANGE_COPIES = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS, errno.EXDEV})
COPY_RANGE_BYTES = 1 << 30
READ_BACK_SUFFIX = ".safetensors"
"""These files leave the page cache once they are durable, so that their writer verifies what the disk returns."""
AT_FDCWD = -100
RENAME_NOREPLACE = 1
Found = TypeVar("Found")


def _publish(staging: Path, target: Path) -> None:
    """Publish a staged file atomically. Unlike rename, raise FileExistsError if the target exists."""
    try:
        os.link(staging, target)
    except OSError as error:
        if error.errno not in NO_LINKS:
            raise
        _rename_to_free(staging, target)


def _rename_to_free(staging: Path, target: Path) -> None:
    """Rename unless the name is taken. Azure Files, other SMB shares and FAT offer this instead of hard links."""
    rename = getattr(ctypes.CDLL(None, use_errno=True), "renameat2", None)  # a C library from before 2018 has none
    names = AT_FDCWD, os.fsencode(staging), AT_FDCWD, os.fsencode(target)
    if rename is not None and rename(*names, RENAME_NOREPLACE) == 0:
        return
    code = errno.ENOSYS if rename is None else ctypes.get_errno()
    why = "the storage's file system has neither hard links nor rename with RENAME_NOREPLACE; Muster needs one of them"
    raise OSError(code, why if code in NO_LINKS else os.strerror(code), str(target))


def _copy_content(source: BinaryIO, target: BinaryIO) -> None:
    """Copy a file with copy_file_range(2), which SMB and NFS 4.2 perform on the server, or else by reading it."""
    copy_range = getattr(os, "copy_file_range", None)  # a Python built for an older C library has none
    try:
        while copy_range is not None and copy_range(source.fileno(), target.fileno(), COPY_RANGE_BYTES):
            pass
    except OSError as error:
        if error.errno not in NO_RANGE_COPIES:
            raise
    shutil.copyfileobj(source, target, CHUNK_BYTES)  # the rest, if any


def _remove_tree(path: Path) -> None:
    """Remove a file or a directory tree. Unlike shutil.rmtree, tolerate concurrent removal and read-only folders."""
    with contextlib.suppress(FileNotFoundError):
        mode = path.lstat().st_mode
        if not stat.S_ISDIR(mode):
            path.unlink()
            return
        if mode & stat.S_IRWXU != stat.S_IRWXU:
            path.chmod(stat.S_IRWXU)
        for child in list(path.iterdir()):
            _remove_tree(child)
        path.rmdir()


class FolderStorage:
    """A Storage in a folder (local or shared)."""

    is_remote = False

    def __init__(self, root: Path) -> None:
        self._root = root.resolve()

    def put(self, key: str, data: bytes) -> bool:
        """Store an object as `put_stream` does. In a folder, that already lets only one concurrent writer succeed."""
        return self.put_stream(key, [data])

    def put_stream(self, key: str, chunks: Iterable[Chunk]) -> bool:
        """Write and sync a hidden staging file, and publish it under the key. Return False if the key exists."""
        return self._write(key, lambda file: file.writelines(chunks), _publish)

    def replace(self, key: str, chunks: Iterable[Chunk]) -> None:
        """Write and sync a hidden staging file, and rename it over the key's file."""
        self._write(key, lambda file: file.writelines(chunks), os.replace)

    def upload(self, key: str, chunks: Iterable[Chunk], size: int, *, overwrite: bool) -> bool:  # noqa: ARG002
        """See Storage.upload. A file system confirms nothing."""
        write = self.replace if overwrite else self.put_stream
        write(key, chunks)
        return False

    def _write(self, key: str, fill: Callable[[BinaryIO], None], publish: Callable[[Path, Path], None]) -> bool:
        target = self._path(key)
        staging = target.with_name(f".{target.name}.{secrets.token_hex(6)}.staging")
        try:
            target.parent.mkdir(parents=True, exist_ok=True)
            with staging.open("xb") as file:
                fill(file)
                file.flush()
                os.fsync(file.fileno())
                if key.endswith(READ_BACK_SUFFIX):
                    with contextlib.suppress(OSError):  # it is only advice
                        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            try:
                publish(staging, target)
            except FileExistsError:
                return False
            sync_path(target.parent)
        except OSError as error:
            raise self._convert_error(error, Reason.of("refused_write", key=key, why=error)) from error
        finally:
            with contextlib.suppress(OSError):
                staging.unlink()
        return True

    def copy(self, source: str, target: str) -> None:
        """See Storage.copy. Both names are links to one file, if the file system has links."""
        path = self._path(target)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(FileExistsError):
                os.link(self._path(source), path)
            sync_path(path.parent)
        except OSError as error:
            if error.errno in NO_LINKS:
                with contextlib.suppress(FileNotFoundError), self._path(source).open("rb") as file:
                    self._write(target, partial(_copy_content, file), _publish)
                    return
            why = Reason.of("refused_copying", source=source, target=target, why=error)
            raise self._convert_error(error, why) from error

    def _convert_error(self, error: OSError, otherwise: Reason) -> StorageError:
        """Return the exception for a failed change, which tells whether the disk is the cause."""
        cause = explain_write_error(error, self._root)
        return DiskUnwritable(cause) if cause else StorageError(otherwise)

    @contextlib.contextmanager
    def _deleting(self, key: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._convert_error(error, Reason.of("refused_delete", key=key, why=error)) from error

    def read(self, key: str) -> bytes | None:
        """See Storage.read."""
        return self._look_up(key, Path.read_bytes)

    def read_prefix(self, key: str, size: int) -> bytes | None:
        """See Storage.read_prefix."""
        if (self.size(key) or 0) <= size:
            return self.read(key)
        prefix = bytearray(size)
        self.read_into(key, 0, memoryview(prefix))
        return bytes(prefix)

    def size(self, key: str) -> int | None:
        """See Storage.size."""
        return self._look_up(key, os.path.getsize)

    def read_into(self, key: str, offset: int, buffer: memoryview) -> None:
        """See Storage.read_into. The file is not mapped, because mapped pages count as the process's memory."""
        try:
            with self._path(key).open("rb") as file:
                file.seek(offset)
                if file.readinto(buffer) != len(buffer):
                    raise OSError(errno.ENODATA, os.strerror(errno.ENODATA))
        except OSError as error:
            raise StorageError(Reason.of("refused_read", key=key, why=error)) from error

    def read_stream(self, key: str, offset: int, size: int) -> Iterator[Chunk]:
        """See Storage.read_stream. The kernel reads ahead."""
        buffer = memoryview(bytearray(min(size, CHUNK_BYTES)))
        for begin in range(0, size, CHUNK_BYTES):
            chunk = buffer[: size - begin]
            self.read_into(key, offset + begin, chunk)
            yield chunk

    def _look_up(self, key: str, access: Callable[[Path], Found]) -> Found | None:
        """Access a file that another node may just have created. Return None if it does not exist."""
        path = self._path(key)
        try:
            with contextlib.suppress(FileNotFoundError):
                return access(path)
            self._refresh_nfs_cache(path.parent)
            return access(path)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise StorageError(Reason.of("refused_read", key=key, why=error)) from error

    def digest(self, key: str) -> tuple[int, str] | None:
        """See Storage.digest."""
        try:
            with self._path(key).open("rb") as file:
                found = hashlib.file_digest(file, "sha256").hexdigest()
                return file.tell(), found
        except FileNotFoundError:
            return None
        except OSError as error:
            raise StorageError(Reason.of("refused_read", key=key, why=error)) from error

    def list(self, prefix: str) -> list[str]:
        """Return the sorted keys of the files below `prefix`, without hidden ones such as staging files."""

        def refuse(error: OSError) -> None:
            if not isinstance(error, FileNotFoundError | NotADirectoryError):
                raise StorageError(Reason.of("refused_list", key=prefix, why=error)) from error

        # Use strings: creating a Path for each of thousands of files is ten times slower.
        found: list[str] = []
        root = f"{self._root}/"
        for folder, _, names in os.walk(self._path(prefix), onerror=refuse):
            found += [f"{folder}/{name}".removeprefix(root) for name in names if not name.startswith(".")]
        return sorted(found)

    def delete(self, key: str) -> None:
        """See Storage.delete. Folders that become empty are removed, too."""
        path = self._path(key)
        with self._deleting(key):
            path.unlink(missing_ok=True)
        with contextlib.suppress(OSError):
            while path.parent != self._root and not any(path.parent.iterdir()):
                path = path.parent
                path.rmdir()

    def scan(self, prefix: str) -> Iterator[StoredObject]:
        """See Storage.scan. Symbolic links are not followed, and unreadable directories are skipped."""
        root = f"{self._root}/"
        for folder, _, names in os.walk(self._path(prefix)):
            for name in names:
                with contextlib.suppress(FileNotFoundError, PermissionError):  # a running job may have removed it
                    found = os.lstat(f"{folder}/{name}")
                    # The device number is left out, because it differs between the nodes that mount the storage.
                    link = str(found.st_ino) if found.st_nlink > 1 else None
                    yield StoredObject(f"{folder}/{name}".removeprefix(root), found.st_size, link, found.st_mtime)

    def delete_tree(self, prefix: str) -> None:
        """See Storage.delete_tree. Symbolic links are removed, never followed."""
        parent, _, name = prefix.rpartition("/")
        if name in ("", ".", ".."):
            raise StorageError(Reason.of("refused_key", key=repr(prefix)))
        with self._deleting(prefix):
            _remove_tree(self._path(parent) / name)

    def remove_staging(self, prefix: str) -> None:
        """Delete the staging files that interrupted writes have left below `prefix`."""
        with self._deleting(prefix):
            for path in self._path(prefix).rglob(".*.staging"):
                path.unlink(missing_ok=True)

    def make_private(self) -> None:
        """Close the folder to all but its owner. It may be mounted outside the private home directory."""
        if (mode := self._root.stat().st_mode) & 0o077:
            self._root.chmod(mode & 0o7700)

    def place(self, prefix: str) -> Path:
        """Return the path of a key or prefix, for ordinary mutable files."""
        return self._path(prefix)

    def _path(self, key: str) -> Path:
        path = (self._root / key).resolve()
        if not path.is_relative_to(self._root):
            raise StorageError(Reason.of("refused_key", key=repr(key)))
        return path

    def _refresh_nfs_cache(self, folder: Path) -> None:
        """Open a directory to refresh the NFS lookup cache, which can hide a new file for up to a minute.

        Raises FileNotFoundError if the directory does not exist.
        """
        try:
            os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY))
        except FileNotFoundError:
            if folder == self._root:
                raise
            self._refresh_nfs_cache(folder.parent)
            os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY))


def sync_path(path: Path) -> None:
    """Flush a file's content or a folder's entries to disk."""
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
