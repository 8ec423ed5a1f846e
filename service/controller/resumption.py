"""The comparison of a job's rows with its lineage before each start, so that missing files never restart its training.

The ranks fall back from a checkpoint that they find damaged. A missing one may still arrive, so the job waits for it.

A job needs its latest checkpoint and those that it pins. Older ones do not affect the result, so their loss holds up no
job. A file that is too short counts as damaged, unless the job is already waiting for a copy or has no other
checkpoint.

A plain script waits for the base index of its workspace. Otherwise it would start from an empty base, and its next
start would delete the files that have returned.
"""

from collections.abc import Iterable, Iterator, Sequence

from service.control.state.job import Generation, Snapshot
from service.control.state.membership import find_trained_ranks
from service.control.state.observation import Seen
from service.controller.stores import Stores
from service.store.job_state.checkpoints import CheckpointRow
from workers.common.errors import StorageUnavailable
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason, abridge, kinds_in
from workers.common.storage.artifacts.workspace import StoredWorkspace
from workers.common.storage.artifacts.workspace_versions import has_version
from workers.common.storage.checkpoints.deferred import complete_copies
from workers.common.storage.checkpoints.lineage import (
    Checkpoint,
    Seal,
    find_last_stored,
    folder,
    give_up,
    read_manifest,
    read_summaries,
    retired_key,
    seal,
    select_valid_checkpoints,
    skip_unknown_numbers,
)
from workers.common.storage.checkpoints.verifying import FileCheck, check_files
from workers.common.storage.interface import Storage

MAX_UNVERIFIED_GAP = 1000
"""The furthest that a reported lineage number may be above the previous one. Each number between needs a request."""


def describe_missing_files(stores: Stores, snapshot: Snapshot) -> Reason:
    """Return why a job must wait for files, or an empty message if it can start."""
    job = snapshot.job
    storage = stores.storage
    rows = stores.checkpoints.load(job.id)
    if job.spec.start_from is not None:
        try:
            complete_copies(storage, target=job.id)
        except StorageUnavailable as error:  # the source job's files may be missing too
            return Reason.from_error(error)
    entries = read_summaries(storage, job.id)
    stored = {entry.number: entry for entry in select_valid_checkpoints(entries) if isinstance(entry, Checkpoint)}
    voided = {entry.number for entry in entries if isinstance(entry, Checkpoint)} - stored.keys()
    known = {number: CheckpointRow(number, entry.step, False, False) for number, entry in stored.items()}
    known |= {row.number: row for row in rows}
    wanted = [row for row in known.values() if not row.is_deleted and row.number not in voided]
    checks = [*_check_needed(storage, job.id, wanted, stored)]
    if missing := _select_awaited(checks, is_waiting=job.lacks_files):
        steps = abridge([str(step) for step in missing])
        files = abridge([*dict.fromkeys(name for names in missing.values() for name in names)], limit=3)
        return Reason.of("checkpoints_missing", steps=steps, storage=stores.storage_name, files=files)
    # Neither a branch's first checkpoint nor a script's own checkpoints have a row.
    lacks_source = job.spec.start_from is not None and not stored
    lacks_workspace = job.spec.is_plain_script and _has_trained(snapshot) and not (rows or entries)
    if job.spec.elastic:
        complete = (stored[row.number] for row, files in checks if files.is_complete and row.number in stored)
        lacks_workspace = _lacks_unversioned_workspace(storage, job.id, next(complete, None))
    if lacks_source or lacks_workspace or _lacks_workspace_base(storage, snapshot):
        return Reason.of("job_folder_missing", storage=stores.storage_name, folder=folder(job.id), job=job.id)
    return NOTHING


def _lacks_workspace_base(storage: Storage, snapshot: Snapshot) -> bool:
    """Return whether a plain script would start with an empty workspace, which would replace the one that returns."""
    spec = snapshot.job.spec
    if not spec.is_plain_script or spec.is_tokenizing:
        return False
    is_expected = storage.is_remote and _has_trained(snapshot)
    return StoredWorkspace(storage, snapshot.job.id).lacks_base(is_expected=is_expected)


def _lacks_unversioned_workspace(storage: Storage, job: str, start: Checkpoint | None) -> bool:
    """Return whether an elastic script lacks the latest workspace, which a checkpoint of release 0.6.0 relies on."""
    if start is None or not start.step or "source" in start.manifest["head"]:
        return False
    is_versioned = has_version(read_manifest(storage, job, start))
    return not is_versioned and StoredWorkspace(storage, job).read_complete_index() is None


def _has_trained(snapshot: Snapshot) -> bool:
    return snapshot.job.step > 0 or (snapshot.generation is not None and snapshot.generation.live_at is not None)


def _check_needed(
    storage: Storage, job: str, rows: Sequence[CheckpointRow], stored: dict[int, Checkpoint]
) -> Iterator[tuple[CheckpointRow, FileCheck]]:
    """Check the files of each checkpoint down to the newest good one, and of those that it pins."""
    pinned: set[int] | None = None
    for row in sorted(rows, key=lambda row: (row.step, row.number), reverse=True):
        if pinned is not None and row.step not in pinned:
            continue
        files = check_files(storage, job, row.number)
        if files.is_complete or storage.size(retired_key(job, row.number)) is None:
            yield row, files
        if files.is_complete and row.number in stored and not row.is_damaged:
            pins = {pin.step for pin in stored[row.number].pins} if pinned is None else pinned
            pinned = pins - {row.step}


def _select_awaited(checks: Sequence[tuple[CheckpointRow, FileCheck]], *, is_waiting: bool) -> dict[int, list[str]]:
    """Return the keys to wait for, by step.

    A short file is damage, unless files are being copied back or the job would fail without it.
    """
    has_fallback = any(files.is_complete for _, files in checks)
    awaited = {}
    for row, files in checks:
        may_grow = not has_fallback or (is_waiting and not row.is_damaged)
        if keys := files.missing + (files.short if may_grow else []):
            awaited[row.step] = keys
    return awaited


def seal_after_rows(stores: Stores, job: str, generation: int, reported: int, *, is_rewind: bool = False) -> Seal:
    """Seal the lineage above all recorded entries, whose numbers stay taken even if their files are lost."""
    sealed, recorded = stores.checkpoints.list_latest_numbers(job)
    stored = find_last_stored(stores.storage, job)
    verified = max([sealed, *(number for number in recorded if number <= stored)])
    if last := skip_unknown_numbers(stores.storage, job, _select_last_number(verified, recorded)):
        rows = stores.checkpoints.load(job)
        wanted = {row.number for row in rows if not row.is_deleted}
        give_up(stores.storage, job, last, wanted, {row.number for row in rows} - wanted)
    return seal(stores.storage, job, generation, reported, is_rewind=is_rewind, after=last)


def find_last_number(stores: Stores, job: str, seen: Seen) -> int:
    """Return a job's highest known lineage number. A host reports a checkpoint before its row is written."""
    reported = (report.rank.saved for report in seen.reports(seen.hosts))
    sealed, recorded = stores.checkpoints.list_latest_numbers(job)
    return _select_last_number(sealed, [*recorded, *reported])


def _select_last_number(verified: int, reported: Iterable[int]) -> int:
    """Return the highest plausible lineage number. The reported ones come from the job's own processes."""
    last = verified
    for number in sorted(reported):
        if last < number <= last + MAX_UNVERIFIED_GAP:
            last = number
    return last


def list_tried(stores: Stores, job: str, started: Generation, seen: Seen) -> dict[int, bool]:
    """Map the checkpoints that a restarted job's ranks have tried to whether they fell back from it."""
    have_all_failed = Code.REFUSED_CHECKPOINTS in kinds_in(started.cause)
    if started.seal is None or (started.from_step is None and not have_all_failed):
        return {}
    reports = find_trained_ranks(started, seen)
    restored = max((report.restored.lineage for report in reports if report.restored), default=0)
    if not restored and not have_all_failed:  # a script that is rerun uses none of its checkpoints
        return {}
    numbers = (row.number for row in stores.checkpoints.load(job) if not row.is_deleted)
    return {number: number != restored for number in numbers if restored <= number < started.seal}
