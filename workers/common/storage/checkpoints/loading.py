"""Checkpoint loading by range reads into the caller's arrays, with fallback to earlier checkpoints."""

from collections.abc import Callable, Container, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

import numpy as np

from workers.common.errors import CorruptFile, RestoreError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Json, Reason
from workers.common.storage.checkpoints.index import (
    StoredTensor,
    TensorReader,
    group_adjacent,
    is_indexed,
    locate_tensors,
    read_run,
    read_specs,
)
from workers.common.storage.checkpoints.lineage import (
    Broken,
    Checkpoint,
    is_workspace_piece,
    read_manifest,
    read_summaries,
    retired_key,
    select_valid_checkpoints,
)
from workers.common.storage.checkpoints.tensors import Array
from workers.common.storage.checkpoints.verifying import reporting_damage, verify_piece, verify_size
from workers.common.storage.interface import Storage
from workers.common.wire.progress import STARTUP

PARALLEL_READS = 8
MAX_PARALLEL_READ_BYTES = 8 << 20
"""Larger ranges are read one at a time, since the storage splits each into parallel requests."""


@dataclass(frozen=True, slots=True)
class Loaded:
    """A verified checkpoint, or the initial state."""

    number: int
    """The lineage number. 0 is the initial state, which has no tensors."""
    step: int
    head: Json
    tensors: dict[str, Array]
    skipped: tuple[str, ...]
    """The reasons why newer checkpoints were skipped."""
    damaged: tuple[str, ...] = ()
    """The keys of the files that were the cause."""


def allocate_all(checkpoint: Checkpoint) -> dict[str, Array]:
    """Return a new array for each tensor of a checkpoint."""
    return {name: np.empty(spec.shape, spec.dtype) for name, spec in read_specs(checkpoint).items()}


def load_newest(
    storage: Storage,
    job: str,
    below: int,
    select: Callable[[Checkpoint], dict[str, Array]] = allocate_all,
    *,
    suspects: Container[str] = (),
    verifies_workspace: bool = False,
) -> Loaded:
    """Load the latest valid checkpoint numbered below `below`, or the initial state if there is none.

    `select` returns the arrays to fill. The files whose keys are in `suspects` are verified whole, and with
    `verifies_workspace` those of an elastic script.
    Raises RestoreError if checkpoints exist but all fail verification.
    """
    skipped: list[str] = []
    damaged: list[str] = []
    entries = select_valid_checkpoints(read_summaries(storage, job, below)) if below > 1 else []
    for entry in reversed(entries):
        if isinstance(entry, Broken):
            skipped.append(entry.why)
        elif isinstance(entry, Checkpoint):
            try:
                checkpoint = read_manifest(storage, job, entry)
                targets = select(checkpoint)
                suspected = [
                    piece
                    for piece in checkpoint.manifest["pieces"]
                    if piece["key"] in suspects or (verifies_workspace and is_workspace_piece(piece))
                ]
                _load(storage, checkpoint, targets, suspected)
            except CorruptFile as error:
                skipped.append(Reason.from_error(error))
                damaged.append(error.key)
            else:
                return Loaded(entry.number, entry.step, entry.manifest["head"], targets, tuple(skipped), tuple(damaged))
    if any(storage.size(retired_key(job, entry.number)) is None for entry in entries):  # otherwise they were given up
        raise RestoreError(Reason.of(Code.REFUSED_CHECKPOINTS, why=skipped))
    return Loaded(0, 0, {}, {}, ())


def _load(storage: Storage, checkpoint: Checkpoint, targets: Mapping[str, Array], suspected: list[Json]) -> None:
    pieces = checkpoint.manifest["pieces"]
    verified = sum(piece["size"] for piece in suspected if is_indexed(piece) or is_workspace_piece(piece))
    with STARTUP.track("restoring", verified + sum(array.nbytes for array in targets.values())):
        for piece in suspected:
            with reporting_damage(storage, checkpoint, piece):
                verify_piece(storage, piece)
        if storage.is_remote and all(is_indexed(piece) or not piece["tensors"] for piece in pieces):
            _load_in_parallel(storage, checkpoint, targets)
            return
        for piece in pieces:
            with reporting_damage(storage, checkpoint, piece):
                _load_piece(storage, piece, targets)


def _load_in_parallel(storage: Storage, checkpoint: Checkpoint, targets: Mapping[str, Array]) -> None:
    """Read the targets and nothing else, with one range read per run of adjacent tensors."""
    small: list[Callable[[], None]] = []
    large: list[Callable[[], None]] = []
    for piece in checkpoint.manifest["pieces"]:
        stored = locate_tensors(storage, piece) if piece["tensors"] else {}
        arrays = {tensor: targets[name] for name, tensor in stored.items() if name in targets}
        for run in group_adjacent(arrays):
            is_small = sum(tensor.spec.nbytes for tensor in run) <= MAX_PARALLEL_READ_BYTES
            loads = small if is_small else large
            loads.append(partial(_load_run, storage, checkpoint, piece, run, arrays))
    with ThreadPoolExecutor(PARALLEL_READS) as pool:  # after an error, this waits until no thread writes to a target
        results = pool.map(lambda load: load(), small)
        for load in large:
            load()
        list(results)


def _load_run(
    storage: Storage, checkpoint: Checkpoint, piece: Json, run: list[StoredTensor], arrays: Mapping[StoredTensor, Array]
) -> None:
    with reporting_damage(storage, checkpoint, piece):
        for tensor, position, chunk in read_run(storage, run):
            target = arrays[tensor]
            if position == 0:
                buffer = target if target.flags.c_contiguous else np.empty(target.shape, target.dtype)
            end = position + len(chunk)
            buffer.reshape(-1).view(np.uint8)[position:end] = np.frombuffer(chunk, np.uint8)
            if buffer is not target and end == target.nbytes:
                target[...] = buffer


def _load_piece(storage: Storage, piece: Json, targets: Mapping[str, Array]) -> None:
    names = [name for name in piece["tensors"] if name in targets]
    reads_unchecked_tensors = bool(names) and not is_indexed(piece)  # earlier releases have only a checksum per file
    if reads_unchecked_tensors:
        verify_piece(storage, piece)
    else:
        verify_size(storage, piece)
    stored = locate_tensors(storage, piece) if names else {}
    for name in names:
        target = targets[name]
        buffer = target if target.flags.c_contiguous else np.empty(target.shape, target.dtype)
        TensorReader(storage, stored[name]).read_into(buffer.reshape(-1).view(np.uint8).data)
        if buffer is not target:
            target[...] = buffer
