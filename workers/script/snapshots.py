"""Storage of the per-rank snapshots from which a script's training calls resume.

The snapshot of a running call is part of the checkpoint. That of a completed call is a separate object with its own
parameters, kept until the job succeeds, because the code after each call must see the state that the call left.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import msgspec
import numpy as np
import xxhash

from workers.common.storage.checkpoints.lineage import folder
from workers.common.storage.checkpoints.tensors import pack, unpack
from workers.numerics.epochs import Place
from workers.numerics.state import Array
from workers.script.attempt import Attempt
from workers.snapshot.files import Version

KEY = "resume/snapshot"
"""The name of a snapshot among a rank's tensors."""
DIGEST_BYTES = 8


class Snapshot(msgspec.Struct, frozen=True):
    """One rank's state in one training call, apart from the parameters."""

    job: str
    call: int
    generation: int
    ranks: int
    job_step: int
    epochs: int
    start: Place
    inputs: str
    """A digest of the initial weights, the data and the call site."""
    place: Place
    steps: int
    python: bytes
    files: tuple[Version, ...]
    path_parts: tuple[str, ...]
    """The script's strings that occur in the names of its files, such as a time-stamped output directory."""
    problem: str = ""
    """Why the state is incomplete on some rank."""
    is_apart: bool = False
    """Whether the ranks hold different trainable weights."""
    renamed: dict[str, str] | None = None
    """See `Cells.list_renamed`. Release 0.4.0 and earlier did not record it."""
    moved: dict[str, str] = {}
    """For each parameter that has got new memory in this call, the key of another that shares it, or ""."""

    def as_tensor(self) -> dict[str, Array]:
        """Return the snapshot in the form in which it is stored."""
        return {KEY: np.frombuffer(msgspec.msgpack.encode(self), np.uint8)}


@dataclass(frozen=True, slots=True)
class Stored:
    """A snapshot with its parameters. A rank that did not exist at the time gets those of rank 0."""

    snapshot: Snapshot
    tensors: Mapping[str, Array]


def resume_folder(job: str) -> str:
    """Return the prefix of everything that is kept only to resume a script."""
    return f"{folder(job)}/resume"


def checkpoint_tensors(attempt: Attempt) -> dict[str, Array]:
    """Return this rank's tensors in the checkpoint."""
    tensors = attempt.start.tensors
    prefix = f"rank-{attempt.rank}/"
    return tensors | {name.removeprefix(prefix): value for name, value in tensors.items() if name.startswith(prefix)}


def write_completed(attempt: Attempt, snapshot: Snapshot, tensors: Mapping[str, Array]) -> None:
    """Store the state at the end of a call. Ranks other than 0 pass only the tensors that differ between ranks."""
    data = pack({name: np.asarray(value, order="C") for name, value in tensors.items()} | snapshot.as_tensor())
    key = f"{_call_folder(attempt, snapshot.call)}/{snapshot.generation:08d}-{attempt.rank}"
    attempt.storage.put(key, xxhash.xxh3_64_digest(data) + data)


def find_newest(attempt: Attempt, call: int) -> Stored | None:
    """Return the newest intact snapshot of a call."""
    running = None if attempt.start.head.get("fast_forward") else _decode(checkpoint_tensors(attempt))
    if running is not None and running.snapshot.call != call:
        running = None
    candidates = filter(None, [_read_completed(attempt, call), running])
    return max(candidates, key=lambda stored: stored.snapshot.generation, default=None)


def _read_completed(attempt: Attempt, call: int) -> Stored | None:
    keys = attempt.storage.list(_call_folder(attempt, call))
    for stem in sorted({key.rpartition("-")[0] for key in keys}, reverse=True):
        first = _read(attempt, f"{stem}-0")
        if first is None or any(f"{stem}-{rank}" not in keys for rank in range(first.snapshot.ranks)):
            continue
        own = _read(attempt, f"{stem}-{attempt.rank}") if 0 < attempt.rank < first.snapshot.ranks else first
        return None if own is None else Stored(own.snapshot, {**first.tensors, **own.tensors})
    return None


def _read(attempt: Attempt, key: str) -> Stored | None:
    stored = attempt.storage.read(key) or b""
    digest = stored[:DIGEST_BYTES]
    data = stored[DIGEST_BYTES:]
    return _decode(unpack(data)) if digest == xxhash.xxh3_64_digest(data) else None


def _decode(tensors: Mapping[str, Array]) -> Stored | None:
    return Stored(msgspec.msgpack.decode(tensors[KEY].tobytes(), type=Snapshot), tensors) if KEY in tensors else None


def _call_folder(attempt: Attempt, call: int) -> str:
    return f"{resume_folder(attempt.work.job)}/calls/{call}"
