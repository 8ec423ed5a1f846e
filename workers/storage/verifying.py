"""Checkpoint integrity verification against the sizes and checksums in the manifest.

Uses only the standard library, because the API and the controller also import it.
"""

import hashlib
from collections.abc import Iterator

from workers.errors import StorageError
from workers.messages.reason import Reason
from workers.storage.folder import Storage
from workers.storage.lineage import Broken, Checkpoint, Json, counting, key, read_lineage


def read_pieces(storage: Storage, checkpoint: Checkpoint) -> Iterator[bytes | Broken]:
    """Yield each shard's verified bytes. Yield Broken and stop at the first missing or corrupt shard."""
    for piece in checkpoint.manifest["pieces"]:
        try:
            data = storage.read(piece["key"])
            found = None if data is None else (len(data), hashlib.sha256(data).hexdigest())
            why = _why_broken(piece, found)
        except StorageError as error:
            data, why = None, _describe_read_error(storage, checkpoint, error)
        if data is None or why is not None:
            yield Broken(checkpoint.number, _describe_damage(checkpoint, piece, why))
            return
        yield data


def why_broken(storage: Storage, checkpoint: Checkpoint) -> str | None:
    """Return why a checkpoint does not verify, or None if it does, without holding a piece in memory."""
    for piece in checkpoint.manifest["pieces"]:
        try:
            why = _why_broken(piece, storage.digest(piece["key"]))
        except StorageError as error:
            why = _describe_read_error(storage, checkpoint, error)
        if why is not None:
            return _describe_damage(checkpoint, piece, why)
    return None


def _describe_damage(checkpoint: Checkpoint, piece: Json, why: str | None) -> Reason:
    return Reason.of("heard_skipped", number=checkpoint.number, step=checkpoint.step, key=piece["key"], why=why)


def _why_broken(piece: Json, found: tuple[int, str] | None) -> str | None:
    """Compare a piece's size and checksum with what its manifest says."""
    if found is None:
        return Reason.of("missing_piece")
    if found[0] != piece["size"]:
        return Reason.of("heard_size", found=found[0], wanted=piece["size"])
    return None if found[1] == piece["sha256"] else Reason.of("other_checksum")


def _describe_read_error(storage: Storage, checkpoint: Checkpoint, error: StorageError) -> str:
    """Describe an unreadable shard. Raise StorageError during a storage outage, as the checkpoint may be intact."""
    storage.read(key(checkpoint.manifest["job"], checkpoint.number))
    return Reason.of("heard_unreadable", why=error)


def find(storage: Storage, job: str, step: int | None) -> Checkpoint | None:
    """Return the latest valid, verified checkpoint, optionally of a given step, or None."""
    for entry in reversed(counting(read_lineage(storage, job))):
        if isinstance(entry, Checkpoint) and step in (None, entry.step) and why_broken(storage, entry) is None:
            return entry
    return None
