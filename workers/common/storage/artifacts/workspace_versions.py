"""The version of an elastic script's workspace that each checkpoint holds, as further files in its manifest.

The version is an index, and a copy of each content that the index names. Retention, verification, branches and the wait
for missing files therefore treat it like the shards. Copies are hard links in a folder, and server-side on S3.
"""

import json
from dataclasses import replace

import xxhash

from workers.common.errors import CorruptFile
from workers.common.messages.reason import Json, Reason
from workers.common.storage.artifacts.workspace import RESUME, Index, StoredWorkspace, decode_index, encode_index
from workers.common.storage.checkpoints.deferred import CONCURRENT_COPIES, copy_files
from workers.common.storage.checkpoints.lineage import (
    Checkpoint,
    Seal,
    frozen_folder,
    is_workspace_piece,
    read_manifest,
    read_summaries,
    save_folder,
    select_valid_checkpoints,
)
from workers.common.storage.checkpoints.verifying import verify_piece
from workers.common.storage.interface import Storage
from workers.common.storage.threads import map_ahead

INDEX_PREFIX = "workspace-"
FILE_PREFIX = "file-"
STARTUP_FILE = f"{RESUME}/startup.json"
"""The modification times of the files that the script wrote before its first step, by name."""


class VersionWriter:
    """Copies a job's workspace into its checkpoints."""

    def __init__(self, stored: StoredWorkspace) -> None:
        self._stored = stored
        self._verified: set[str] = set()
        """The checksums of the contents that have been read back."""

    def write(self, index: Index, step: int, generation: int) -> list[Json]:
        """Copy an index and its blobs into a checkpoint, and return their entries in the manifest. Idempotent."""
        storage = self._stored.storage
        own = save_folder(self._stored.job, step, generation)
        shared = frozen_folder(self._stored.job)
        # A dataset that the script has prepared is as constant as a frozen weight, so all checkpoints share one copy.
        constant = {index[name].digest for name in list_startup_files(self._stored, index)}
        files = {
            f"{shared if entry.digest in constant else own}/{FILE_PREFIX}{entry.digest}": entry
            for entry in index.values()
            if entry.kind == "file"
        }
        present = {*storage.list(own), *storage.list(shared)}
        copy_files(storage, {key: entry.target for key, entry in files.items() if key not in present})
        data = encode_index({name: replace(each, target="") if each.digest else each for name, each in index.items()})
        digest = xxhash.xxh3_128_hexdigest(data)
        pieces = [_describe_piece(f"{own}/{INDEX_PREFIX}{digest}", len(data), digest)]
        storage.put(pieces[0]["key"], data)
        pieces += [_describe_piece(key, entry.size, entry.digest) for key, entry in files.items()]
        self._verify(pieces)
        return pieces

    def _verify(self, pieces: list[Json]) -> None:
        new = [piece for piece in pieces if piece["xxh3"] not in self._verified]
        for _ in map_ahead(lambda piece: verify_piece(self._stored.storage, piece), new, CONCURRENT_COPIES):
            pass
        self._verified = {piece["xxh3"] for piece in pieces}


def _describe_piece(key: str, size: int, digest: str) -> Json:
    return {"key": key, "size": size, "xxh3": digest, "tensors": {}, "origins": {}, "verified": True}


def has_version(checkpoint: Checkpoint) -> bool:
    """Return whether a whole manifest lists a workspace. Those of release 0.6.0 do not."""
    return any(map(is_workspace_piece, checkpoint.manifest["pieces"]))


def omit_version(checkpoint: Checkpoint) -> Checkpoint:
    """Return a checkpoint without its workspace."""
    pieces = [piece for piece in checkpoint.manifest["pieces"] if not is_workspace_piece(piece)]
    return replace(checkpoint, manifest=checkpoint.manifest | {"pieces": pieces})


def read_version(storage: Storage, checkpoint: Checkpoint) -> Index:
    """Return the workspace of a checkpoint that has one. Its entries name the checkpoint's files."""
    pieces = filter(is_workspace_piece, checkpoint.manifest["pieces"])
    keys = {piece["key"].rpartition("/")[2]: piece["key"] for piece in pieces}
    key = next((key for name, key in keys.items() if name.startswith(INDEX_PREFIX)), "")
    data = storage.read(key) if key else None
    if data is None or not key.endswith(xxhash.xxh3_128_hexdigest(data)):
        raise CorruptFile(Reason.of("workspace_file_corrupt", name="index", key=key))
    return {
        name: replace(entry, target=keys.get(FILE_PREFIX + entry.digest, "")) if entry.kind == "file" else entry
        for name, entry in decode_index(data).items()
    }


def list_startup_files(stored: StoredWorkspace, index: Index) -> set[str]:
    """Return the files that the script wrote before its first step, and has not changed since."""
    if STARTUP_FILE not in index:
        return set()
    times = json.loads(b"".join(map(bytes, stored.read_file(STARTUP_FILE, index[STARTUP_FILE]))))
    return {name for name, entry in index.items() if entry.kind == "file" and times.get(name) == entry.mtime_ns}


def return_to_version(stored: StoredWorkspace, version: Index, generation: int, rank: int) -> None:
    """Make a version the base of a generation, which discards all later changes. The checkpoint may then be deleted."""
    files = {name: entry for name, entry in version.items() if entry.kind == "file"}
    base = {
        name: replace(each, target=stored.name_blob(generation, rank, 0, each.digest)) for name, each in files.items()
    }
    copy_files(stored.storage, {base[name].target: entry.target for name, entry in files.items()})
    stored.start_generation(generation, version | base)


def read_trusted_index(stored: StoredWorkspace) -> Index:
    """Return the latest workspace, or that of the latest checkpoint if a failed audit has voided it."""
    entries = read_summaries(stored.storage, stored.job)
    rewinds = [entry.generation for entry in entries if isinstance(entry, Seal) and entry.is_rewind]
    if not rewinds or stored.find_latest_generation() >= max(rewinds):
        return stored.read_index()
    summaries = [entry for entry in select_valid_checkpoints(entries) if isinstance(entry, Checkpoint)]
    if not summaries:
        return {}
    checkpoint = read_manifest(stored.storage, stored.job, summaries[-1])
    return read_version(stored.storage, checkpoint) if has_version(checkpoint) else stored.read_index()
