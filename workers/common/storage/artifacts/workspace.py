"""A script's working directory in an object store: content-addressed blobs, and indexes that name them.

Each generation starts from one base index. Each node then publishes its changes to that base, and the next generation
merges them. A generation's start marker fences earlier writers. See docs/decisions/scripts.md.
"""

import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Literal

import xxhash

from workers.common.errors import CorruptFile
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.lineage import checkpoint_folders, workspace_folder
from workers.common.storage.interface import Chunk, Storage

FILES = "files"
"""The top-level folder of the working directory."""
PARENTS = ".parent", *(f".parent-{level}" for level in range(2, 7))
"""The top-level folders of an elastic script's files in `..`, in `../..`, and so on. An export has these names."""
RESUME = "resume"
"""The top-level folder of retained file versions."""
CONFLICTS = "conflicts"
"""The top-level folder of the versions that lost a merge."""
MAX_INDEX_READS = 100


@dataclass(frozen=True, slots=True)
class WorkspaceEntry:
    """One path of a workspace."""

    kind: Literal["file", "folder", "link", "deleted"]
    mode: int = 0
    size: int = 0
    mtime_ns: int = 0
    digest: str = ""
    """The XXH3 checksum of a file's content."""
    target: str = ""
    """The storage key of a file's content, or the path that a symbolic link points to."""


Index = dict[str, WorkspaceEntry]
"""Entries by relative path. The job's unchanged code and data are left out."""


def merge_changes(base: Index, changes: Mapping[int, Index]) -> Index:
    """Apply the nodes' changes, each given by one of the node's ranks.

    New content wins over a deletion. Among new contents the lowest rank's wins, and the others move to CONFLICTS.
    """

    def is_new(name: str, entry: WorkspaceEntry) -> bool:
        is_unchanged = bool(entry.digest) and name in base and base[name].digest == entry.digest
        return entry.kind != "deleted" and not is_unchanged

    merged: Index = {}
    for rank, index in sorted(changes.items()):
        for name, entry in index.items():
            supersedes = name in merged and is_new(name, entry) and not is_new(name, merged[name])
            if name not in merged or supersedes:
                merged[name] = entry
            elif entry.kind == "file" and is_new(name, entry) and entry.digest != merged[name].digest:
                merged[f"{CONFLICTS}/rank-{rank}/{name.partition('/')[2]}"] = entry
    return base | merged


def encode_index(index: Index) -> bytes:
    """Serialize an index. The standard library's JSON preserves file names that are not UTF-8."""
    return json.dumps({name: asdict(entry) for name, entry in index.items()}).encode()


def decode_index(data: bytes) -> Index:
    """Parse a serialized index."""
    return {name: WorkspaceEntry(**fields) for name, fields in json.loads(data).items()}


class StoredWorkspace:
    """The workspace of one job."""

    def __init__(self, storage: Storage, job: str) -> None:
        self.storage = storage
        self.job = job
        self._indexes = f"{workspace_folder(job)}/indexes"
        self._blobs = f"{workspace_folder(job)}/blobs"
        saves, frozen = map(re.escape, checkpoint_folders(job))
        self._own_key = re.compile(rf"({re.escape(self._blobs)}|{saves}/[\w-]+|{frozen})/\w[\w.-]*")

    def read_index(self, below: float = math.inf) -> Index:
        """Return the merged state of the latest generation before `below`."""
        for _ in range(MAX_INDEX_READS):
            keys = [key for key in self.storage.list(self._indexes) if _parse_generation(key) < below]
            if (base := max((key for key in keys if key.endswith(".base")), default=None)) is None:
                return {}
            own = [
                key for key in keys if key.endswith(".changes") and _parse_generation(key) == _parse_generation(base)
            ]
            latest = {int(key.split(".")[-3]): key for key in own}
            found = {key: data for key in (base, *latest.values()) if (data := self.storage.read(key)) is not None}
            if len(found) > len(latest):  # otherwise a writer has just replaced one
                changes = {rank: decode_index(found[key]) for rank, key in latest.items()}
                return merge_changes(decode_index(found[base]), changes)
        raise CorruptFile(Reason.of("workspace_file_corrupt", name="index", key=self._indexes))

    def find_latest_generation(self) -> int:
        """Return the latest generation that has a base, or -1."""
        return max(
            (_parse_generation(key) for key in self.storage.list(self._indexes) if key.endswith(".base")), default=-1
        )

    def read_complete_index(self) -> Index | None:
        """Return the latest state, or None if its base or one of its blobs is missing."""
        if self.lacks_base(is_expected=True):
            return None
        index = self.read_index()
        return index if self.has_keys(entry.target for entry in index.values() if entry.kind == "file") else None

    def has_keys(self, keys: Iterable[str]) -> bool:
        """Return whether all of these indexes and blobs are stored."""
        return {*self.storage.list(self._indexes), *self.storage.list(self._blobs)}.issuperset(keys)

    def name_base(self, generation: int) -> str:
        """Return the key of a generation's base."""
        return f"{self._indexes}/{generation:08d}.base"

    def lacks_base(self, *, is_expected: bool) -> bool:
        """Return whether the base of the latest changes is missing, or whether an expected workspace has no base."""
        names = (key.rpartition("/")[2].split(".") for key in self.storage.list(self._indexes))
        indexes = [(parts[0], parts[-1] == "base") for parts in names if parts[-1] in ("base", "changes")]
        return not max(indexes)[1] if indexes else is_expected

    def start_generation(self, generation: int, initial: Index | None = None) -> Index:
        """Return a generation's base, and delete what it does not need. The first caller decides it for all nodes."""
        base_key = self.name_base(generation)
        # The marker stops earlier generations from deleting blobs, so it must be written before their index is read.
        self.storage.put(f"{self._indexes}/{generation:08d}.start", b"")
        while (data := self.storage.read(base_key)) is None:
            self.storage.put(base_key, encode_index(self.read_index(generation) if initial is None else initial))
        base = decode_index(data)
        used = {entry.target for entry in base.values()}
        stored = *self.storage.list(self._indexes), *self.storage.list(self._blobs)
        unused = [key for key in stored if _parse_generation(key) < generation and key not in used]
        self.delete_unused(generation, unused)
        return base

    def publish_changes(self, generation: int, rank: int, number: int, changes: Index) -> str:
        """Store all changes of a node since the base, and return the key. The highest `number` counts."""
        key = f"{self._indexes}/{generation:08d}.{rank:06d}.{number:08d}.changes"
        self.storage.put(key, encode_index(changes))
        return key

    def delete_unused(self, generation: int, keys: list[str]) -> None:
        """Delete replaced objects, unless a later generation has started, whose base may include them."""
        if keys and not self.is_superseded(generation):
            for key in keys:
                self.storage.delete(key)

    def is_superseded(self, generation: int) -> bool:
        """Return whether a later generation has started."""
        return any(_parse_generation(key) > generation for key in self.storage.list(self._indexes))

    def name_blob(self, generation: int, rank: int, number: int, digest: str) -> str:
        """Return the key for a file's content. It is unique to one upload, so a late deletion cannot hit another."""
        return f"{self._blobs}/{generation:08d}.{rank:06d}.{number:08d}.{digest}"

    def read_file(self, name: str, entry: WorkspaceEntry) -> Iterator[Chunk]:
        """Yield a file's content. Raises CorruptFile at the end if its checksum differs."""
        if not self._own_key.fullmatch(entry.target):  # the job wrote the index
            raise CorruptFile(Reason.of("workspace_file_corrupt", name=repr(name), key=entry.target))
        checksum = xxhash.xxh3_128()
        for chunk in self.storage.read_stream(entry.target, 0, entry.size):
            checksum.update(chunk)
            yield chunk
        if checksum.hexdigest() != entry.digest:
            raise CorruptFile(Reason.of("workspace_file_corrupt", name=repr(name), key=entry.target))


def _parse_generation(key: str) -> int:
    return int(key.rpartition("/")[2].partition(".")[0])
