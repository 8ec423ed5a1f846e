"""The files that a script has written: listing them for an export, and migrating them to an object store."""

import posixpath
import re
import stat
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from workers.common.errors import CorruptFile
from workers.common.jobfolder import bundle
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.workspace import (
    CONFLICTS,
    FILES,
    PARENTS,
    RESUME,
    Index,
    StoredWorkspace,
    WorkspaceEntry,
)
from workers.common.storage.artifacts.workspace_versions import read_trusted_index
from workers.common.storage.checkpoints.lineage import files_folder, folder, workspace_folder
from workers.common.storage.folder import FolderStorage
from workers.common.storage.interface import Chunk, Storage
from workers.data.cache import locked
from workers.data.files.file_tree import describe_path, hash_chunks, make_stamp, read_chunks, scan_tree
from workers.data.files.uploaded import list_unchanged_data

WORKSPACE_FILE = re.compile(r"jobs/[^/]+/(files/.+|\.files-.+|resume/[^/]+)", re.DOTALL)
OutputFile = tuple[str, WorkspaceEntry, Iterable[Chunk]]
"""A file's path relative to the working directory, its metadata and its content."""


def has_workspace(storage: FolderStorage, job: str) -> bool:
    """Return whether a script has run under isolation, which stores its files as in an object store."""
    return any(key.endswith(".base") for key in storage.list(f"{workspace_folder(job)}/indexes"))


def convert_workspace(storage: FolderStorage, job: str, bundle_digest: str) -> None:
    """Store the working directory of a script that began without isolation, once. The directory itself stays."""
    place = storage.place(files_folder(job))
    if place.is_dir():
        with locked(place.with_name(".files-conversion.lock")):
            copy_workspace(storage, storage, job, bundle_digest)


def list_output_files(storage: Storage, job: str, bundle_digest: str) -> Iterator[OutputFile]:
    """Yield each file that a script created or modified in its working directory."""
    if not isinstance(storage, FolderStorage) or has_workspace(storage, job):
        yield from _list_stored(StoredWorkspace(storage, job))
        return
    place = storage.place(files_folder(job))
    if not place.is_dir():
        return
    inputs = _find_inputs(place, _read_bundle(storage, bundle_digest))
    for path in sorted(item for item in place.rglob("*") if item.is_file() and item.parent.name != "__pycache__"):
        name = path.relative_to(place).as_posix()
        if name not in inputs:
            entry = describe_path(place, name, make_stamp(path.stat()))
            yield name, entry, _read_file(path, entry.size)


def find_lost_output(storage: Storage, job: str, *, has_run: bool) -> str | None:
    """Return a key that an ended script's output files need and the storage lacks. A folder has no index to check."""
    if isinstance(storage, FolderStorage) and not has_workspace(storage, job):
        return files_folder(job) if has_run and not storage.place(files_folder(job)).is_dir() else None
    keys = set(storage.list(workspace_folder(job)))
    if has_run and not any(key.endswith(".base") for key in keys):
        return workspace_folder(job)
    files = (file for _, file, _ in _list_stored(StoredWorkspace(storage, job)))
    unlisted = (file.target for file in files if file.size and file.target not in keys)
    return next((key for key in unlisted if storage.size(key) is None), None)


def _list_stored(stored: StoredWorkspace) -> Iterator[OutputFile]:
    index = read_trusted_index(stored)
    for name, entry in sorted(index.items()):
        top, _, rest = name.partition("/")
        target = posixpath.normpath(posixpath.join(posixpath.dirname(name), entry.target))
        file = index.get(target, entry) if entry.kind == "link" else entry
        if {"", ".."} & {*name.split("/")}:  # it would leave the folder into which the export is unpacked
            raise CorruptFile(Reason.of("workspace_file_corrupt", name=repr(name), key=entry.target))
        if file.kind == "file" and top != RESUME:
            exported_name = rest if top == FILES else name if top in PARENTS else f".{CONFLICTS}/{rest}"
            yield exported_name, file, stored.read_file(name, file)


def _read_bundle(storage: Storage, digest: str) -> dict[str, bytes]:
    return bundle.files(storage.read(bundle.key(digest)) or b"")


def _find_inputs(place: Path, code: dict[str, bytes]) -> set[str]:
    """Return the names of the job's code and data files that the script has not modified."""

    def is_unchanged(path: Path, content: bytes) -> bool:
        return path.is_file() and path.stat().st_size == len(content) and path.read_bytes() == content

    return list_unchanged_data(place) | {name for name, content in code.items() if is_unchanged(place / name, content)}


def _read_file(path: Path, size: int) -> Iterator[bytes]:
    with path.open("rb") as file:
        yield from read_chunks(file, size)


def is_workspace_file(key: str) -> bool:
    """Return whether a key of a folder storage is a script's mutable file, which only `copy_workspace` can migrate."""
    return bool(WORKSPACE_FILE.fullmatch(key))


def copy_workspace(source: FolderStorage, target: Storage, job: str, bundle_digest: str) -> None:
    """Copy and verify the working directory of a script that is not running. Replaces an earlier copy."""
    root = source.place(folder(job))
    if not (root / FILES).is_dir() or has_workspace(source, job):
        return
    code = _read_bundle(source, bundle_digest)
    inputs = {f"{FILES}/{name}" for name in _find_inputs(root / FILES, code)}
    retained = {name: stamp for name, stamp in scan_tree(root, RESUME).items() if name.count("/") == 1}
    found = scan_tree(root, FILES) | {name: stamp for name, stamp in retained.items() if stat.S_ISREG(stamp.mode)}
    stored = StoredWorkspace(target, job)
    target.delete_tree(workspace_folder(job))
    index: Index = {f"{FILES}/{name}": WorkspaceEntry("deleted") for name in code if f"{FILES}/{name}" not in found}
    for name in found.keys() - inputs:
        entry = describe_path(root, name, found[name])
        index[name] = _copy_file(stored, root, name, entry) if entry.kind == "file" else entry
    stored.start_generation(0, index)


def _copy_file(stored: StoredWorkspace, root: Path, name: str, entry: WorkspaceEntry) -> WorkspaceEntry:
    digest = hash_chunks(_read_file(root / name, entry.size))
    entry = replace(entry, digest=digest, target=stored.name_blob(0, 0, 0, digest))
    stored.storage.put_stream(entry.target, _read_file(root / name, entry.size))
    for _ in stored.read_file(name, entry):
        pass
    return entry
