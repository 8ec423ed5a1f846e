"""Streaming writes of a rank's checkpoint files, with content-addressed storage of frozen weights.

A frozen weight has a file of its own, which all checkpoints of the job refer to, whichever layout wrote them.

In a folder, a rank therefore verifies that file every ten minutes, and replaces a damaged one from memory.
"""

import json
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cached_property

import numpy as np
import xxhash

from workers.common.errors import CorruptFile, StorageError, StorageRefused, StorageUnavailable
from workers.common.messages.reason import Json, Reason
from workers.common.storage.checkpoints.index import TensorSpec, build_header, describe_tensor
from workers.common.storage.checkpoints.lineage import frozen_folder
from workers.common.storage.checkpoints.staging import StagedTensors
from workers.common.storage.checkpoints.tensors import Array
from workers.common.storage.checkpoints.verifying import verify_piece
from workers.common.storage.interface import Chunk, Storage

Check = Callable[[str, Array], None]
"""Called with each chunk of a tensor before it is written. Raises to cancel the file."""
MIN_FROZEN_BYTES = 64 << 10
"""Smaller frozen weights are not worth a file of their own."""
REVERIFY_SECONDS = 600.0
"""The interval at which a frozen weight's file is read back. Every save checks its size."""
REMOTE_REVERIFY_SECONDS = 6 * 3600.0
"""The interval on an object store, where a check downloads the whole base model and delays the checkpoint.
A restarted rank checks the file too."""


def write_file(
    storage: Storage, key: str, snapshot: StagedTensors, names: Collection[str], check: Check, *, overwrite: bool
) -> Json:
    """Stream tensors into a safetensors file, and return its manifest entry without the SHA-256.

    The entry is `verified` if the storage has confirmed the file's content.
    """
    header, offsets = build_header({name: snapshot.specs[name] for name in names})
    tensors: Json = {}

    def stream() -> Iterator[Chunk]:
        yield header
        for name, offset in offsets.items():
            checksum = xxhash.xxh3_128()
            for values in snapshot.read_chunks(name):
                check(name, values)
                data = values.view(np.uint8).data
                checksum.update(data)
                yield data
            tensors[name] = describe_tensor(snapshot.specs[name], offset, checksum.hexdigest())
            snapshot.mark_written(name)

    size = len(header) + sum(snapshot.specs[name].nbytes for name in names)
    is_confirmed = storage.upload(key, stream(), size, overwrite=overwrite)
    return {"key": key, "size": size, "tensors": tensors, "verified": is_confirmed}


def measure_entry(job: str, name: str, spec: TensorSpec, origin: Json | None, *, is_frozen: bool) -> int:
    """Return the approximate bytes that a tensor adds to a manifest."""
    checksum = xxhash.xxh3_128_hexdigest(b"")
    origins = {} if origin is None else {name: origin}
    if is_frozen and spec.nbytes >= MIN_FROZEN_BYTES:
        fields = {"origins": origins, "verified": True, "sha256": 2 * checksum}
        return len(json.dumps([_describe_frozen(job, name, spec, checksum) | fields]))
    entry = {name: describe_tensor(spec, 1 << 29, checksum)}
    return sum(len(json.dumps(part)) for part in (entry, origins) if part)


def read_sha256(storage: Storage, key: str) -> str:
    """Return the file checksum that earlier releases verify. It is too slow to compute while live memory is held."""
    if (found := storage.digest(key)) is None:
        raise StorageError(Reason.of("refused_read", key=key, why=Reason.of("missing_piece")))
    return found[1]


class _FrozenListing:
    """The files of a job's frozen weights. They are listed on demand, since all ranks would otherwise list all."""

    def __init__(self, storage: Storage, job: str) -> None:
        self._storage = storage
        self._job = job

    @cached_property
    def _sizes(self) -> dict[str, int]:
        return {item.key: item.size for item in self._storage.scan(frozen_folder(self._job))}

    @cached_property
    def _stems(self) -> set[str]:
        return {key.rpartition("-")[0] for key in self._sizes}

    def read_size(self, key: str) -> int | None:
        """Return a file's size. On a shared file system, the listing may be outdated."""
        return self._sizes.get(key) if self._storage.is_remote else self._storage.size(key)

    def has_other_version(self, key: str) -> bool:
        """Return whether the weight is stored only with other values."""
        return key not in self._sizes and key.rpartition("-")[0] in self._stems


class FrozenStore:
    """Writes each frozen weight once per job, and rewrites its file if that is lost or corrupt."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._verified_at: dict[str, float] = {}
        self._sha256: dict[str, str] = {}
        self._corrupt: set[str] = set()
        self._excluded: set[str] = set()
        """The weights that go into every checkpoint, because they change or their file is unreadable."""

    def store(self, job: str, snapshot: StagedTensors, names: Collection[str], check: Check) -> list[Json]:
        """Write the files that are missing, and return the manifest entries of the weights that have a file."""
        large = [name for name in names if snapshot.specs[name].nbytes >= MIN_FROZEN_BYTES]
        listing = _FrozenListing(self._storage, job)
        pieces = []
        for name in sorted(set(large) - self._excluded):
            piece = _describe_frozen(job, name, snapshot.specs[name], _hash_tensor(snapshot, name))
            key = piece["key"]
            size = listing.read_size(key)
            if size is None and listing.has_other_version(key):
                self._excluded.add(name)  # for example a moving average: its old versions would accumulate
                continue
            if key in self._corrupt or size != piece["size"]:
                self._verified_at.pop(key, None)
                written = write_file(self._storage, key, snapshot, [name], check, overwrite=size is not None)
                if written == piece | {"verified": True}:
                    self._verified_at[key] = time.monotonic()
                self._corrupt.discard(key)
            snapshot.mark_written(name)
            pieces.append(piece)
        return pieces

    def find_stored(self, job: str, weights: Mapping[str, tuple[TensorSpec, str]]) -> dict[str, Json]:
        """Return the manifest entries of those weights, given by spec and checksum, that need not be written."""
        listing = _FrozenListing(self._storage, job)
        pieces = {name: _describe_frozen(job, name, *weights[name]) for name in sorted(weights.keys() - self._excluded)}
        intact = {name: piece for name, piece in pieces.items() if piece["key"] not in self._corrupt}
        return {name: piece for name, piece in intact.items() if listing.read_size(piece["key"]) == piece["size"]}

    def verify(self, piece: Json) -> Json:
        """Read a file back if that is due, and return its manifest entry, with its SHA-256 in a folder.

        Raises StorageError if the file is damaged; `store` then replaces it.
        """
        key = piece["key"]
        interval = REMOTE_REVERIFY_SECONDS if self._storage.is_remote else REVERIFY_SECONDS
        try:
            if key not in self._verified_at or time.monotonic() - self._verified_at[key] >= interval:
                verify_piece(self._storage, piece)
                self._verified_at[key] = time.monotonic()
            if not self._storage.is_remote and key not in self._sha256:
                self._sha256[key] = read_sha256(self._storage, key)
        except CorruptFile as error:
            self._corrupt.add(key)
            raise StorageError(Reason.of("frozen_file_corrupt", key=key, why=error)) from error
        except (StorageUnavailable, StorageRefused):  # these say nothing about the file
            raise
        except StorageError:
            self._excluded.update(piece["tensors"])  # the file may be intact, so it must not be deleted
            raise
        verified = piece | {"verified": True}
        return verified if self._storage.is_remote else verified | {"sha256": self._sha256[key]}


def _hash_tensor(snapshot: StagedTensors, name: str) -> str:
    """Return the checksum of a weight's current values, which user code may have changed."""
    checksum = xxhash.xxh3_128()
    for values in snapshot.read_chunks(name):
        checksum.update(values.view(np.uint8).data)
    return checksum.hexdigest()


def _describe_frozen(job: str, name: str, spec: TensorSpec, checksum: str) -> Json:
    """Return the manifest entry of a frozen weight's file."""
    header, offsets = build_header({name: spec})
    return {
        "key": f"{frozen_folder(job)}/{xxhash.xxh3_64_hexdigest(header)}-{checksum}.safetensors",
        "size": len(header) + spec.nbytes,
        "tensors": {name: describe_tensor(spec, offsets[name], checksum)},
    }
