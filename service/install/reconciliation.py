"""Comparison of the database with the storage and the key of the secrets, for restores and `muster doctor`.

Files are checked for existence and size, not content.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from itertools import takewhile
from pathlib import Path
from time import monotonic

from service.control.state.job import Phase
from service.store.access.secret_key import KEY_FILE, load_key
from service.store.access.secrets import label_secret
from service.store.recovery.references import JobFiles, References, ReferenceStore
from service.webhooks.encryption import decrypt_endpoint
from workers.common.jobfolder import bundle
from workers.common.spec.model import DIGEST
from workers.common.storage.artifacts.uploads import data_key
from workers.common.storage.checkpoints.lineage import (
    Broken,
    Checkpoint,
    checkpoint_folders,
    folder,
    read_lineage,
    read_summaries,
    retired_key,
    select_valid_checkpoints,
)
from workers.common.storage.checkpoints.verifying import check_files
from workers.common.storage.folder import FolderStorage
from workers.common.storage.interface import Storage
from workers.common.storage.threads import map_ahead

CONCURRENT_JOBS = 16
MAX_NAMES = 10
JOBS_PREFIX = folder("")


@dataclass(frozen=True, slots=True)
class NameListing:
    """The names of things of one kind, and what to do about them."""

    kind: str
    names: Sequence[str]
    remedy: str = ""

    def render(self, limit: int | None = MAX_NAMES) -> str:
        """Return one line with the count and at most `limit` names."""
        shown = self.names[:limit]
        more = f" and {len(self.names) - len(shown)} more" if len(shown) < len(self.names) else ""
        return f"{self.kind} ({len(self.names)}): {', '.join(shown)}{more}" + (self.remedy and f"; {self.remedy}")


@dataclass(frozen=True, slots=True)
class StorageComparison:
    """The differences between rows and files."""

    references: References
    missing_checkpoints: Mapping[str, Sequence[int]]
    """Checkpoint numbers by job."""
    missing_folders: Sequence[str]
    missing_sources: Sequence[str]
    """The unfinished jobs that lack their copy of the checkpoint of `start_from`."""
    missing_inputs: Sequence[str]
    """The jobs whose bundle or uploaded data is missing."""
    orphaned_jobs: Sequence[str]
    orphaned_inputs: Sequence[str]
    """Storage keys. Unused inputs are normal, so they count only while a restore holds them."""
    is_complete: bool

    def list_missing(self) -> list[NameListing]:
        """Describe the rows without files."""
        jobs = self.references.jobs
        copy = "copy the files back"
        checkpoints = [
            f"{jobs[job].label} step {jobs[job].checkpoints[number]}"
            for job, numbers in self.missing_checkpoints.items()
            for number in numbers
        ]
        found = [
            NameListing(
                "missing checkpoints", checkpoints, f"{copy}, or run `muster storage reconcile --forget-missing`"
            ),
            NameListing(
                "succeeded jobs without files",
                [jobs[job].label for job in self.missing_folders],
                f"{copy}, or run `muster delete JOB`",
            ),
            NameListing(
                "jobs without the checkpoint of their start_from",
                [jobs[job].label for job in self.missing_sources],
                f"{copy}, or run `muster cancel JOB`",
            ),
            NameListing(
                "jobs without their code bundle or uploaded data",
                [jobs[job].label for job in self.missing_inputs],
                f"{copy}, submit the same code and data again, or run `muster delete JOB`",
            ),
        ]
        return [listing for listing in found if listing.names]

    def list_orphaned(self) -> list[NameListing]:
        """Describe the files without rows."""
        remedy = "they stay until you run `muster storage reconcile --delete-orphans`"
        found = [
            NameListing(
                "folders of unknown jobs",
                [*map(folder, self.orphaned_jobs)],
                f"copy what you need, or restore a backup that has these jobs; {remedy}",
            ),
            NameListing("bundles and uploaded data of unknown jobs", self.orphaned_inputs, remedy),
        ]
        return [listing for listing in found if listing.names]


def compare_files(store: ReferenceStore, storage: Storage, seconds: float = math.inf) -> StorageComparison:
    """Compare rows with files, the newest jobs first, for about `seconds`. The service may be running."""
    start = monotonic()
    before = store.load()
    inputs = {*storage.list(bundle.key("").rpartition("/")[0]), *storage.list(data_key(""))}
    folders, is_listed = list_job_folders(storage, start + seconds / 2)
    jobs = [job for job in before.jobs.values() if job.checkpoints]
    due = takewhile(lambda _: monotonic() < start + seconds, jobs)
    check = partial(_find_missing_checkpoints, storage)
    checks = map_ahead(check, due, CONCURRENT_JOBS) if storage.is_remote else map(check, due)
    results = list(checks)
    # The rows are read again, because the service creates files before their rows, and deletes them after.
    after = store.load()
    stable = [job for job in before.jobs.values() if job.id in after.jobs]
    missing = {
        job.id: lost
        for job, numbers in zip(jobs, results, strict=False)
        if job.id in after.jobs and (lost := sorted(numbers & after.jobs[job.id].checkpoints.keys()))
    }
    without_folder = [job for job in stable if is_listed and job.id not in folders]
    unused = inputs.difference(*map(_list_inputs, after.jobs.values())) if after.is_held else ()
    return StorageComparison(
        after,
        missing,
        [job.id for job in without_folder if job.phase is Phase.SUCCEEDED],
        [job.id for job in without_folder if job.is_branch and not job.phase.is_terminal],
        [job.id for job in stable if not inputs.issuperset(_list_inputs(job))],
        sorted(folders.difference(before.jobs, after.jobs, after.deleted)),
        sorted(key for key in unused if DIGEST.search(key)),
        is_listed and len(results) == len(jobs),
    )


def list_job_folders(storage: Storage, deadline: float = math.inf) -> tuple[set[str], bool]:
    """Return the ids of the jobs that have files, and whether the listing ended before the deadline."""
    if isinstance(storage, FolderStorage):  # a script may have written millions of files
        folders = (path.name for path in storage.place(JOBS_PREFIX).glob("[!.]*") if path.is_dir())
        return {job for job in folders if next(storage.scan(folder(job)), None)}, True
    found: set[str] = set()
    for item in storage.scan(JOBS_PREFIX):
        if monotonic() >= deadline:
            return found, False
        job, is_folder, _ = item.key.removeprefix(JOBS_PREFIX).partition("/")
        if is_folder:
            found.add(job)
    return found, True


def _list_inputs(job: JobFiles) -> list[str]:
    return [bundle.key(job.bundle), *map(data_key, job.data)]


def _find_missing_checkpoints(storage: Storage, job: JobFiles) -> set[int]:
    entries = [entry for entry in read_lineage(storage, job.id) if isinstance(entry, Checkpoint)]
    sizes = {item.key: item.size for prefix in checkpoint_folders(job.id) for item in storage.scan(prefix)}

    def is_stored(entry: Checkpoint) -> bool:
        return all(sizes.get(piece["key"]) == piece["size"] for piece in entry.manifest["pieces"])

    return job.checkpoints.keys() - {entry.number for entry in entries if is_stored(entry)}


def catch_up(store: ReferenceStore, storage: Storage, now: datetime) -> None:
    """Record what has happened in the storage since the backup: generations, and saved or deleted checkpoints."""
    jobs = store.load().jobs.values()
    for job, returned in zip(jobs, map_ahead(partial(_list_returned, storage), jobs, CONCURRENT_JOBS), strict=True):
        if returned:
            store.set_deleted(job.id, returned, is_deleted=False)
    for job, retired in zip(jobs, map_ahead(partial(_list_retired, storage), jobs, CONCURRENT_JOBS), strict=True):
        if retired:
            store.set_deleted(job.id, retired)
        if not job.phase.is_terminal and (entries := read_summaries(storage, job.id)):
            checkpoints = [item for item in select_valid_checkpoints(entries) if isinstance(item, Checkpoint)]
            store.add_checkpoints(job.id, checkpoints, now)
            newest = max((item.generation for item in entries if not isinstance(item, Broken)), default=0)
            store.skip_generations(job.id, newest, now)


def _list_returned(storage: Storage, job: JobFiles) -> list[int]:
    """Return the complete checkpoints that the rows lack, such as those that came back after `--forget-missing`."""
    entries = select_valid_checkpoints(read_summaries(storage, job.id))
    unlisted = (entry.number for entry in entries if entry.number not in job.checkpoints)
    unretired = (number for number in unlisted if storage.size(retired_key(job.id, number)) is None)
    return [number for number in unretired if check_files(storage, job.id, number).is_complete]


def _list_retired(storage: Storage, job: JobFiles) -> list[int]:
    return [number for number in job.checkpoints if storage.size(retired_key(job.id, number)) is not None]


def find_undecryptable(store: ReferenceStore, home: Path) -> Iterator[NameListing]:
    """Yield the secrets and webhooks that the installation's key does not decrypt. Raises Unsupported."""
    key = load_key(home)
    remedy = f"copy the original {KEY_FILE} to {home}, or"
    secrets = [
        f"{team}/{name}"
        for team, name, ciphertext in store.list_secrets()
        if key is None or key.decrypt(ciphertext, label_secret(team, name)) is None
    ]
    if secrets:
        yield NameListing("undecryptable secrets", secrets, f"{remedy} run `muster secret set` for each")
    webhooks = [
        f"{webhook} ({team})"
        for team, webhook, ciphertext in store.list_webhooks()
        if decrypt_endpoint(home, webhook, ciphertext) is None
    ]
    if webhooks:
        yield NameListing("undecryptable webhooks", webhooks, f"{remedy} remove and add each again")
