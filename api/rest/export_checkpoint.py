"""Selection of the checkpoint to export. A lost or damaged one is an error, and is never replaced by an older one."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from api.rest.problems import Problem
from service.backend import Backend
from workers.common.errors import CorruptFile, StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.deferred import complete_copies
from workers.common.storage.checkpoints.index import is_indexed
from workers.common.storage.checkpoints.lineage import (
    Broken,
    Checkpoint,
    key,
    read_manifest,
    read_summaries,
    select_valid_checkpoints,
)
from workers.common.storage.checkpoints.verifying import find, find_best_step, is_damage, verify_files


def require_checkpoint(back: Backend, job_view: dict[str, Any], choice: str | None) -> Checkpoint:
    """Return the chosen checkpoint of a job that must have saved one."""
    entry = select_checkpoint(back, job_view, choice)
    if entry is None:
        raise Problem(404, Reason.of("export_no_checkpoint", job=job_view["id"]))
    return entry


def select_checkpoint(back: Backend, job_view: dict[str, Any], choice: str | None) -> Checkpoint | None:
    """Return the checkpoint of a step, the best or the latest one, or None if the job has saved nothing yet."""
    job = job_view["id"]
    # Rows are read first, because a checkpoint is published before its row is written.
    recorded = {row["number"]: row["step"] for row in back.queries.checkpoints(job) if not row["is_deleted"]}
    entries = read_summaries(back.storage, job)
    valid = [entry for entry in select_valid_checkpoints(entries) if isinstance(entry, Checkpoint)]
    if choice is not None and choice.isdigit():
        step: int | None = int(choice)
    else:
        # The latest manifest also names the best step, so both choices depend on it.
        expected = {*recorded, (job_view["result"] or {}).get("checkpoint", 0)}
        lost = expected - {entry.number for entry in entries if isinstance(entry, Checkpoint)}
        lost |= {entry.number for entry in entries if isinstance(entry, Broken)}
        newest_lost = max(lost, default=0)
        newest_valid = valid[-1].number if valid else 0
        if newest_lost > newest_valid:
            raise _describe_loss(job, Reason.of("manifest_unreadable", key=key(job, newest_lost)))
        step = None if choice == "latest" else find_best_step(back.storage, job)
    if choice == "best" and step is None:
        raise Problem(404, Reason.of("export_no_best", job=job))
    if matches := [entry for entry in valid if step in (None, entry.step)]:
        return _check_files(back, job, matches[-1])
    if step in recorded.values():
        raise _describe_loss(job, Reason.of("manifest_absent", step=step))
    if step is not None:
        raise Problem(404, Reason.of("export_no_step", job=job, step=step))
    return None


def _check_files(back: Backend, job: str, summary: Checkpoint) -> Checkpoint:
    """Check the file sizes. Tensors are verified as they are exported, unless only their file has a checksum."""
    storage = back.storage
    complete_copies(storage, target=job)  # it may be a branch that has not started
    try:
        entry = read_manifest(storage, job, summary)
        verify_files(storage, entry, lambda piece: not is_indexed(piece))
    except CorruptFile as error:
        if storage.size(key(job, summary.number)) is None:
            raise Problem(503, Reason.of("export_checkpoint_deleted", step=summary.step)) from error
        if is_damage(storage, error):
            back.cleanup.checkpoints.mark(job, summary.number, is_damaged=True)
        raise _describe_loss(job, Reason.from_error(error)) from error
    return entry


@contextmanager
def marking_damage(back: Backend, job: str, entry: Checkpoint | None) -> Iterator[None]:
    """Mark the exported checkpoint if one of its tensors has the wrong checksum, or clear an outdated mark."""
    rows = back.cleanup.checkpoints
    try:
        yield
    except StorageError as error:
        damaged = {each.key for each in (error, error.__cause__) if isinstance(each, CorruptFile)}
        if entry is not None and any(piece["key"] in damaged for piece in entry.manifest["pieces"]):
            rows.mark(job, entry.number, is_damaged=True)
        raise
    if entry is not None and any(row.is_damaged and row.number == entry.number for row in rows.load(job)):
        find(back.storage, job, entry.step, report=partial(rows.mark, job))  # an export omits the optimizer state


def _describe_loss(job: str, cause: Reason) -> Problem:
    return Problem(409, Reason.of("export_weights_lost", job=job, why=cause))
