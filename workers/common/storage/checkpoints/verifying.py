"""Streaming verification of checkpoint files against the sizes and checksums in the manifest.

`find` selects a job's latest intact checkpoint, or that of a given step. A checkpoint may be deleted only in favor of
an intact one that `supersedes` it.
"""

import time
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager
from typing import Literal, NamedTuple

import xxhash

from workers.common.errors import CorruptFile, StorageError, StorageRefused, StorageUnavailable
from workers.common.messages.reason import Json, Reason
from workers.common.storage.checkpoints.index import group_adjacent, is_indexed, locate_tensors, read_run
from workers.common.storage.checkpoints.lineage import (
    Checkpoint,
    is_workspace_piece,
    key,
    lineage_folder,
    read_entry,
    read_manifest,
    read_summaries,
    select_valid_checkpoints,
)
from workers.common.storage.interface import Storage
from workers.common.wire.progress import STARTUP

Report = Callable[[int, bool], None]
"""Called with the number of each checkpoint that was checked, and whether it is damaged."""
FRESH_SECONDS = 3600
"""How long after a checkpoint's publication its writers' verification counts as proof for `checkpoint.keep`."""


class FileCheck(NamedTuple):
    """The result of comparing a checkpoint's files with its manifest by size."""

    missing: list[str]
    short: list[str]
    """The keys of the files that are truncated, or still being copied."""
    is_complete: bool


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
    elif is_workspace_piece(piece):
        checksum = xxhash.xxh3_128()
        for chunk in storage.read_stream(piece["key"], 0, piece["size"]):
            checksum.update(chunk)
            STARTUP.advance("restoring", len(chunk))
        if checksum.hexdigest() != piece["xxh3"]:
            raise CorruptFile(Reason.of("other_checksum"))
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


def _list_sizes(storage: Storage, pieces: Iterable[Json]) -> dict[str, int]:
    """Return the sizes of all files in these files' folders. A listing takes one request per thousand files."""
    folders = {piece["key"].rpartition("/")[0] for piece in pieces}
    return {item.key: item.size for folder in folders for item in storage.scan(folder)}


def verify_files(storage: Storage, checkpoint: Checkpoint, must_read: Callable[[Json], bool]) -> None:
    """Raise CorruptFile unless all files have the right size, and those that `must_read` selects are intact."""
    pieces = checkpoint.manifest["pieces"]
    unread = (piece for piece in pieces if not must_read(piece))
    # The listing may be outdated, so a file that it lacks is looked up.
    listed = _list_sizes(storage, unread)
    for piece in pieces:
        with reporting_damage(storage, checkpoint, piece):
            if must_read(piece):
                verify_piece(storage, piece)
            elif listed.get(piece["key"]) != piece["size"]:
                verify_size(storage, piece)


def check_files(storage: Storage, job: str, number: int) -> FileCheck:
    """Find the files that a checkpoint lacks, including its manifest."""
    entry = read_entry(storage, job, number)
    if not isinstance(entry, Checkpoint):
        manifest = [key(job, number)]
        return FileCheck(manifest, [], False) if storage.size(manifest[0]) is None else FileCheck([], manifest, False)
    wanted = {piece["key"]: piece["size"] for piece in entry.manifest["pieces"]}
    listed = _list_sizes(storage, entry.manifest["pieces"])
    # A shared folder's listing may be outdated.
    found = {name: listed.get(name) if name in listed or storage.is_remote else storage.size(name) for name in wanted}
    missing = [name for name, size in found.items() if size is None]
    short = [name for name, size in found.items() if size is not None and size < wanted[name]]
    return FileCheck(missing, short, found == wanted)


def is_damage(storage: Storage, error: CorruptFile) -> bool:
    """Return whether a verification has failed on a file that exists. A missing one may return."""
    return bool(error.key) and storage.size(error.key) is not None


def _is_unverified(piece: Json) -> bool:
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


def supersedes(survivor: Checkpoint, entry: Checkpoint) -> bool:
    """Return whether a checkpoint has all the progress of another. After a fallback, a newer one may have less."""
    return entry.number < survivor.number and entry.step <= survivor.step


def find_survivor(
    storage: Storage, job: str, numbers: Container[int], report: Report = lambda *_: None
) -> Checkpoint | None:
    """Return the latest intact checkpoint among these. Files that their writers have just verified are not read."""
    since = time.time() - FRESH_SECONDS
    fresh = {item.key for item in storage.scan(lineage_folder(job)) if item.modified > since}
    for entry in _list_newest_first(storage, job):
        must_read = _is_unverified if key(job, entry.number) in fresh else lambda piece: True
        if entry.number in numbers and (intact := _verify(storage, job, entry, must_read, report)):
            return intact
    return None


def find_intermediate(storage: Storage, job: str, report: Report = lambda *_: None) -> list[int]:
    """Read the latest intact checkpoint, and return the numbers of those that it supersedes, except the best."""
    if (final := find(storage, job, None, report=report)) is None:
        return []
    best = find_best_step(storage, job)
    earlier = [entry for entry in read_summaries(storage, job, final.number) if isinstance(entry, Checkpoint)]
    kept = {entry.number for entry in earlier if entry.step in (best, final.best_step)}
    if final.best_step != best:  # a late writer published it, so only an earlier manifest names the best step
        kept |= {entry.number for entry in earlier if entry.best_step == best}
    return [entry.number for entry in earlier if supersedes(final, entry) and entry.number not in kept]


def find(
    storage: Storage,
    job: str,
    step: int | Literal["best"] | None,
    must_read: Callable[[Json], bool] = lambda piece: True,
    report: Report = lambda *_: None,
) -> Checkpoint | None:
    """Return the latest valid, verified checkpoint, optionally of a given step or the best one, or None.

    Of the files that `must_read` does not select, only the sizes are checked.
    """
    if step == "best":
        step = find_best_step(storage, job)
        if step is None:
            return None
    for entry in _list_newest_first(storage, job):
        if step in (None, entry.step) and (intact := _verify(storage, job, entry, must_read, report)):
            return intact
    return None


def _list_newest_first(storage: Storage, job: str) -> list[Checkpoint]:
    valid = select_valid_checkpoints(read_summaries(storage, job))
    return [entry for entry in reversed(valid) if isinstance(entry, Checkpoint)]


def _verify(
    storage: Storage, job: str, summary: Checkpoint, must_read: Callable[[Json], bool], report: Report
) -> Checkpoint | None:
    """Return a summary's checkpoint if it is intact."""
    try:
        checkpoint = read_manifest(storage, job, summary)
        verify_files(storage, checkpoint, must_read)
    except CorruptFile as error:
        if is_damage(storage, error):
            report(summary.number, True)
        return None
    if all(map(must_read, checkpoint.manifest["pieces"])):  # sizes alone refute no earlier finding
        report(summary.number, False)
    return checkpoint
