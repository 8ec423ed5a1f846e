"""Barriers through the storage between a script's ranks.

At the end of an attempt, each rank writes a marker when its script exits.
Rank 0 writes the job's result once all markers exist.
"""

import contextlib
import math
import sys
import time

import msgspec

from workers.common.errors import StorageError
from workers.common.jobfolder.mindformers import LINKS_FOLDER
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.workspace import CONFLICTS, RESUME, Index, StoredWorkspace
from workers.common.storage.checkpoints.lineage import put_result, result_key
from workers.common.storage.interface import Storage
from workers.common.storage.retrying import poll_intervals
from workers.common.wire.reports import Result
from workers.script.attempt import Attempt
from workers.script.snapshots import resume_folder

POLL_SECONDS = 0.1
MAX_CONFLICTS_SHOWN = 5


def mark_ended(attempt: Attempt) -> None:
    """Store the files of a script that has finished, and then its marker."""
    attempt.persist_files()
    attempt.storage.put(attempt.name_marker("ended", attempt.rank), b"")


def await_completion(attempt: Attempt, weights: str, checkpoint: int) -> Result:
    """Wait until all ranks have called `mark_ended`, and return the job's result."""
    job = attempt.work.job
    storage = attempt.storage
    if attempt.rank == 0:
        wait_for_markers(attempt, "ended")
        outputs = _collect_outputs(attempt) if storage.is_remote else None
        result = Result(attempt.step, 0, attempt.final_metrics, weights, "", checkpoint)
        put_result(storage, job, msgspec.to_builtins(result))
        with contextlib.suppress(StorageError):  # the job has succeeded either way
            if outputs is not None:  # this deletes all other file versions
                StoredWorkspace(storage, job).start_generation(attempt.plan.generation + 1, outputs)
            storage.delete_tree(resume_folder(job))
    return msgspec.json.decode(wait_for_key(storage, result_key(job), POLL_SECONDS) or b"", type=Result)


def wait_for_uploads(attempt: Attempt) -> None:
    """Store this rank's files, and wait until every rank has done so. An attempt calls this at most once."""
    attempt.persist_files()
    attempt.retry(lambda: attempt.storage.put(attempt.name_marker("uploaded", attempt.rank), b""))
    wait_for_markers(attempt, "uploaded")


def wait_for_markers(attempt: Attempt, kind: str) -> None:
    """Wait until every rank has written its marker of this kind."""
    for rank in range(len(attempt.plan.members)):
        wait_for_key(attempt.storage, attempt.name_marker(kind, rank), POLL_SECONDS)


def wait_for_key(storage: Storage, key: str, interval: float, deadline: float = math.inf) -> bytes | None:
    """Poll until a key exists, and return its value, or None at the monotonic time `deadline`."""
    intervals = poll_intervals(storage, interval)
    while True:
        data = storage.read(key)
        if data is not None or time.monotonic() >= deadline:
            return data
        time.sleep(next(intervals))


def _collect_outputs(attempt: Attempt) -> Index:
    """Return the nodes' merged files without the versions that only a restart would need, and log the conflicts."""
    merged = StoredWorkspace(attempt.storage, attempt.work.job).read_index()
    index = {
        name: entry
        for name, entry in merged.items()
        if not name.startswith(RESUME) and LINKS_FOLDER not in name.split("/")
    }
    names = sorted({name.split("/", 2)[2] for name in index if name.startswith(CONFLICTS)})
    if names:
        shown = ", ".join(map(repr, names[:MAX_CONFLICTS_SHOWN]))
        sys.stderr.write(f"Muster: {Reason.of('workspace_conflicts', count=len(names), names=shown)}\n")
    return index
