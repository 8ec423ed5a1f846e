"""Installation of a job's uploaded data in its code folder.

A program gets hard links to read-only files in the node's cache, or copies if linking fails. A script gets copies,
since it may modify any file in its working directory.
"""

import hashlib
import json
import os
import shutil
import stat
import tarfile
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import IO

from workers.common.errors import ProgramError, StorageError
from workers.common.jobfolder.bundle import BundleError, check_name
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.uploads import data_key
from workers.common.storage.folder import FolderStorage
from workers.common.storage.interface import CHUNK_BYTES, Storage
from workers.data.cache import Cache, OnBytes, locked, make_key

Manifest = dict[str, list[int]]
"""The size and modification time of each file, by relative name."""


def install_data(storage: Storage, data: Mapping[str, str], code: Path, cache: Cache | None, on_bytes: OnBytes) -> None:
    """Add uploads to a code folder once, replacing bundled files of the same name. Without a cache, copy them."""
    record = _locate_manifest(code)
    with locked(record.with_suffix(".lock")):
        if record.exists():
            return
        manifest: Manifest = {}
        for name in sorted(data, key=lambda name: Path(name).parts):  # a folder precedes the files that it contains
            upload = Upload(storage, name, data[name], on_bytes)
            try:
                manifest |= upload.extract(code, 0o644) if cache is None else upload.link(code, cache)
            except (tarfile.TarError, BundleError, FileExistsError, IsADirectoryError, NotADirectoryError) as error:
                raise ProgramError(Reason.of("data_invalid", name=repr(name), why=error)) from error
        record.with_suffix(".partial").write_text(json.dumps(manifest))
        record.with_suffix(".partial").replace(record)


def list_unchanged_data(code: Path) -> set[str]:
    """Return the relative names of the installed files that have not been modified since."""
    record = _locate_manifest(code)
    return _find_unchanged(code, json.loads(record.read_text())) if record.exists() else set()


class Upload:
    """One entry of a spec's `data`."""

    def __init__(self, storage: Storage, name: str, digest: str, on_bytes: OnBytes) -> None:
        self._storage = storage
        self._name = name
        self._digest = digest
        self._on_bytes = on_bytes

    def link(self, code: Path, cache: Cache) -> Manifest:
        """Link the files from the cache, and extract them there first if necessary."""

        def write(folder: Path) -> None:
            (folder / "manifest.json").write_text(json.dumps(self.extract(folder / "files", 0o444)))

        for attempt in count():  # root can write to a read-only file, which spoils the entry
            key = make_key("upload", (self._name, self._digest, attempt))
            entry = cache.open(key, write, lambda _: self._on_bytes(0))
            try:
                manifest: Manifest = json.loads((entry.folder / "manifest.json").read_text())
                if len(_find_unchanged(entry.folder / "files", manifest)) == len(manifest):
                    for name in manifest:
                        self._link_file(entry.folder / "files" / name, code / name)
                    break
            finally:
                entry.release()
        return manifest

    def _link_file(self, source: Path, target: Path) -> None:
        _clear(target)
        try:
            os.link(source, target)
        except OSError:  # another file system, or one without hard links
            with source.open("rb") as file:
                self._copy(file, target)
            shutil.copystat(source, target)
        self._on_bytes(0)

    def extract(self, folder: Path, mode: int) -> Manifest:
        """Verify the upload and write its files below a folder."""
        key = data_key(self._digest)
        manifest = {}
        size = self._storage.size(key)
        if size is None:
            raise StorageError(Reason.of("data_damaged", name=repr(self._name), key=key))
        with self._open(key, size, folder) as file:
            self._verify(file)
            for name, content, is_executable in self._read_members(file):
                check_name(name)
                _clear(folder / name)
                self._copy(content, folder / name)
                (folder / name).chmod(mode | 0o111 if is_executable else mode)
                manifest[name] = _stamp(folder / name)
        return manifest

    @contextmanager
    def _open(self, key: str, size: int, folder: Path) -> Iterator[IO[bytes]]:
        """Open the upload. It is read twice, so an object store's is first downloaded to the disk of `folder`."""
        if isinstance(self._storage, FolderStorage):
            with self._storage.place(key).open("rb") as file:
                yield file
            return
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder) as download:
            for chunk in self._storage.read_stream(key, 0, size):
                download.write(chunk)
                self._on_bytes(0)
            download.seek(0)
            yield download

    def _verify(self, file: IO[bytes]) -> None:
        total = hashlib.sha256()
        for chunk in iter(partial(file.read, CHUNK_BYTES), b""):
            total.update(chunk)
            self._on_bytes(0)
        if total.hexdigest() != self._digest:
            raise StorageError(Reason.of("data_damaged", name=repr(self._name), key=data_key(self._digest)))
        file.seek(0)

    def _read_members(self, file: IO[bytes]) -> Iterator[tuple[str, IO[bytes], bool]]:
        if not self._name.endswith("/"):
            is_binary = file.read(4) == b"\x7fELF"  # a single file has no stored mode
            file.seek(0)
            yield self._name, file, is_binary
            return
        with tarfile.open(fileobj=file, mode="r:", encoding="utf-8") as archive:
            for member in (item for item in archive if not item.isdir()):
                is_regular = member.isreg() and not member.issparse()
                content = archive.extractfile(member) if is_regular else None
                if content is None:
                    raise BundleError(f"{member.name!r} is not a regular file")
                yield Path(self._name, member.name).as_posix(), content, bool(member.mode & stat.S_IXUSR)

    def _copy(self, source: IO[bytes], target: Path) -> None:
        with target.open("wb") as file:
            for chunk in iter(partial(source.read, 1 << 18), b""):
                self._on_bytes(file.write(chunk))


def _clear(target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    target.unlink(missing_ok=True)


def _locate_manifest(code: Path) -> Path:
    return code.with_name(f".{code.name}-data.json")


def _stamp(path: Path) -> list[int]:
    status = path.stat()
    return [status.st_size, status.st_mtime_ns]


def _find_unchanged(folder: Path, manifest: Manifest) -> set[str]:
    return {name for name, stamp in manifest.items() if (folder / name).is_file() and _stamp(folder / name) == stamp}
