"""Archiving of long fingerprints: they move from the metrics database to their job's storage, in blocks of steps.

They pass through the database first, so that the controller acknowledges records without waiting for an object store.
"""

from service.backend import Backend
from workers.common.storage.artifacts.fingerprints import put_details


def list_due_blocks(back: Backend) -> dict[str, list[int]]:
    """Return the blocks to archive, by job. A job's newest block waits for its other steps until the job has ended."""
    pending = back.fingerprints.list_pending_blocks()
    phases = back.queries.phases([*pending]) if pending else {}
    due = {job: pending[job] if phase.is_terminal else pending[job][:-1] for job, phase in phases.items()}
    return {job: numbers for job, numbers in due.items() if numbers}


def archive_blocks(back: Backend, numbers: list[int], job: str) -> None:
    """Write each block's file, and then delete its rows. After a crash in between, the same file is written again."""
    for number in numbers:
        if entries := back.fingerprints.read_pending(job, number):
            put_details(back.storage, job, number, entries)
            back.fingerprints.drop_pending(job, entries)
    back.cleanup.usage.forget_sizes(job)
