"""Completion barrier for script jobs.

Each rank writes a marker to storage when its script exits. Rank 0 writes the job's result once all markers exist.
"""

import shutil
import time

import msgspec

from workers.script.attempt import Attempt
from workers.script.snapshots import resume_folder
from workers.storage.lineage import folder, put_result, result_key
from workers.wire.reports import Result

POLL_SECONDS = 0.1


def await_completion(attempt: Attempt, weights: str, checkpoint: int) -> Result:
    """Wait until all ranks' scripts have finished, and return the job's result."""
    job, storage = attempt.work.job, attempt.storage
    marks = [f"{folder(job)}/ended/{attempt.plan.generation}-{rank}" for rank in range(len(attempt.plan.members))]
    storage.put(marks[attempt.rank], b"")
    if attempt.rank == 0:
        while any(storage.read(mark) is None for mark in marks):
            time.sleep(POLL_SECONDS)
        result = Result(attempt.step, 0, {}, weights, "", checkpoint)
        put_result(storage, job, msgspec.to_builtins(result))
        shutil.rmtree(storage.place(resume_folder(job)), ignore_errors=True)  # the job has succeeded either way
    while (data := storage.read(result_key(job))) is None:
        time.sleep(POLL_SECONDS)
    return msgspec.json.decode(data, type=Result)
