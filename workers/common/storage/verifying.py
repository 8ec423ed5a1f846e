"""Streaming verification of checkpoint files against the sizes and checksums in the manifest.

`find` selects a job's latest intact checkpoint, or that of a given step.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Literal

from workers.common.errors import CorruptFile, StorageError, StorageRefused, StorageUnavailable
from workers.common.messages.reason import Reason
from workers.common.storage.index import group_adjacent, is_indexed, locate_tensors, read_run
from workers.common.storage.interface import Storage
from workers.common.storage.lineage import (
    Checkpoint,
    Json,
    key,
    read_manifest,
    read_summaries,
    select_valid_checkpoints,
)


def verify_size(storage: Storage, piece: Json) -> None:
    """Raise CorruptFile if a file is missing or has the wrong size."""
    size = storage.size(piece["key"])
    if size is None:
        raise CorruptFile(Reason.of("missing_piece"))
    if size != piece["size"]:
        raise CorruptFile(Reason.of("heard_size", found=size, wanted=piece["size"]))


def verify_piece(storage: Storage, piece: Json) -> None:
    """Raise CorruptFile unless all tensors of a file are intact. A file without any checksum has no tensors."""
    verify_size(storage, piece)
    if is_indexed(piece):
        for run in group_adjacent(locate_tensors(storage, piece).values()):
            for _ in read_run(storage, run):
                pass
    elif "sha256" in piece and storage.digest(piece["key"]) != (piece["size"], piece["sha256"]):
        raise CorruptFile(Reason.of("other_checksum"))


@contextmanager
def reporting_damage(storage: Storage, checkpoint: Checkpoint, piece: Json) -> Iterator[None]:
    """Turn a failed read into a CorruptFile that names the checkpoint and the file, except during a storage outage."""
    try:
        yield
    except (StorageUnavailable, StorageRefused):  # these say nothing about the file
        raise
    except StorageError as error:
        why = Reason.from_error(error)
        if not isinstance(error, CorruptFile):
            storage.read(key(checkpoint.manifest["job"], checkpoint.number))  # raises during an outage
            why = Reason.of("heard_unreadable", why=error)
        damage = CorruptFile(
            Reason.of("heard_skipped", number=checkpoint.number, step=checkpoint.step, key=piece["key"], why=why)
        )
        damage.key = piece["key"]
        raise damage from error


def verify_files(storage: Storage, checkpoint: Checkpoint, must_read: Callable[[Json], bool]) -> None:
    """Raise CorruptFile unless all files have the right size, and those that `must_read` selects are intact."""
    pieces = checkpoint.manifest["pieces"]
    # A listing takes one request per thousand files. It may be outdated, so a file that it lacks is looked up.
    folders = {piece["key"].rpartition("/")[0] for piece in pieces if not must_read(piece)}
    listed = {item.key: item.size for folder in folders for item in storage.scan(folder)}
    for piece in pieces:
        with reporting_damage(storage, checkpoint, piece):
            if must_read(piece):
                verify_piece(storage, piece)
            elif listed.get(piece["key"]) != piece["size"]:
                verify_size(storage, piece)


def is_unverified(piece: Json) -> bool:
    """Return whether a file's writer has not verified it, as the ranks of 0.4.0 and earlier do not."""
    return not piece.get("verified")


def find_best_step(storage: Storage, job: str) -> int | None:
    """Return the step of the job's best checkpoint, or None if it keeps none."""
    # The best step never decreases, and a late writer may have published an older one last.
    steps = (
        entry.best_step
        for entry in select_valid_checkpoints(read_summaries(storage, job))
        if isinstance(entry, Checkpoint)
    )
    return max(filter(None, steps), default=None)


def find_intermediate(storage: Storage, job: str, seal: int = 0, restored_step: int = 0) -> list[int]:
    """Return the numbers of the checkpoints before the latest intact one, except the best. Empty if none is intact.

    The job's last start restored `restored_step` from the entries below number `seal`. If it saved nothing afterwards,
    that checkpoint stays too, because its ranks may have found the later ones damaged.
    """
    if (final := find(storage, job, None, is_unverified)) is None:
        return []
    best = find_best_step(storage, job)
    earlier = [entry for entry in read_summaries(storage, job, final.number) if isinstance(entry, Checkpoint)]
    kept = {entry.number for entry in earlier if entry.step == best}
    if final.best_step != best:  # a late writer published it, so only an earlier manifest names the best step
        kept |= {entry.number for entry in earlier if entry.best_step == best}
    if final.number < seal:
        kept |= {entry.number for entry in earlier if entry.step == restored_step}
    return [entry.number for entry in earlier if entry.number not in kept]


def find(
    storage: Storage,
    job: str,
    step: int | Literal["best"] | None,
    must_read: Callable[[Json], bool] = lambda piece: True,
) -> Checkpoint | None:
    """Return the latest valid, verified checkpoint, optionally of a given step or the best one, or None.

    Of the files that `must_read` does not select, only the sizes are checked.
    """
    if step == "best":
        step = find_best_step(storage, job)
        if step is None:
            return None
    for entry in reversed(select_valid_checkpoints(read_summaries(storage, job))):
        if isinstance(entry, Checkpoint) and step in (None, entry.step):
            with suppress(CorruptFile):
                checkpoint = read_manifest(storage, job, entry)
                verify_files(storage, checkpoint, must_read)
                return checkpoint
    return None
