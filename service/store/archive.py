"""The backup archive: a gzip-compressed tar file, which is verified whole before a restore uses it."""

import gzip
import os
import shutil
import tarfile
import zlib
from pathlib import Path
from typing import IO, cast

from service.errors import Unsupported

MAIN = "muster.db"
METRICS = "metrics.db"
DUMP = "muster.dump"
SETTINGS = "settings.json"
BUCKET = "bucket.json"
MEMBERS = (MAIN, f"{MAIN}-wal", METRICS, f"{METRICS}-wal", DUMP, SETTINGS, BUCKET)
"""The files that a restore reads. Write-ahead logs occur only in the directories of replaced databases."""
GZIP_SIGNATURE = b"\x1f\x8b"
OTHER_FORMATS = {b"PK": "a ZIP file", b"SQLite format 3": "an SQLite database", b"PGDMP": "a PostgreSQL dump"}
CHUNK_BYTES = 1 << 20
DAMAGE_REMEDY = "copy it again, or use another backup"


def write_archive(folder: Path, target: Path) -> None:
    """Pack a folder's files into a new archive with mode 0600. A failure leaves no archive."""
    if target.exists():
        raise Unsupported(f"{target} exists, and a backup replaces no file; give another name, or a directory")
    handle = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(handle, "wb") as file:
            with tarfile.open(fileobj=file, mode="w:gz") as archive:
                for path in sorted(folder.iterdir()):
                    archive.add(path, path.name)
            file.flush()
            os.fsync(handle)
    except BaseException:
        target.unlink()
        raise


def extract_archive(source: Path, folder: Path) -> None:
    """Copy the known files of an archive or a directory into `folder`. Raises Unsupported with the cause."""
    if source.is_dir():
        for name in MEMBERS:
            if (source / name).is_file():
                shutil.copyfile(source / name, folder / name)
    else:
        _unpack(source, folder)
    if not (folder / DUMP).exists():
        for name in (MAIN, METRICS):
            if not (folder / name).exists():
                raise Unsupported(f"{source} has no {name} or {DUMP}; give an archive from `muster backup`")


def _unpack(source: Path, folder: Path) -> None:
    with source.open("rb") as file:
        if not (head := file.peek(CHUNK_BYTES)):
            raise Unsupported(f"{source} is empty; {DAMAGE_REMEDY}")
        stream = cast(IO[bytes], gzip.GzipFile(fileobj=file)) if head.startswith(GZIP_SIGNATURE) else file
        try:
            nested = _copy_members(stream, folder)
        except EOFError as error:
            raise Unsupported(f"{source} is truncated; {DAMAGE_REMEDY}") from error
        except (gzip.BadGzipFile, zlib.error) as error:
            raise Unsupported(f"{source} is corrupt ({error}); {DAMAGE_REMEDY}") from error
        except tarfile.TarError as error:
            if any(folder.iterdir()):
                raise Unsupported(f"{source} is truncated or corrupt ({error}); {DAMAGE_REMEDY}") from error
            kind = next((name for start, name in OTHER_FORMATS.items() if head.startswith(start)), "not a tar archive")
            remedy = "give a .tar.gz archive from `muster backup`, or a directory with its unpacked files"
            raise Unsupported(f"{source} is {kind}; {remedy}") from error
    if nested and not any(folder.iterdir()):
        raise Unsupported(f"{source} has its files in the directory {nested}; unpack it, and give that directory")


def _copy_members(stream: IO[bytes], folder: Path) -> str:
    """Copy the known files at the top level. Return the outermost directory that has a database instead, if any."""
    nested = []
    with tarfile.open(fileobj=stream, mode="r|*") as archive:
        for item in archive:
            name = os.path.normpath(item.name)  # tar may prefix names with ./
            if name in MEMBERS and item.isfile() and (member := archive.extractfile(item)) is not None:
                with (folder / name).open("wb") as file:
                    shutil.copyfileobj(member, file, CHUNK_BYTES)
            elif os.path.basename(name) in (MAIN, DUMP):
                nested.append(os.path.dirname(name))
    while stream.read(CHUNK_BYTES):  # gzip verifies its checksum at the end of the stream
        pass
    return min(nested, key=len, default="")
