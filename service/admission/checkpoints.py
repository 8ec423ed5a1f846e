"""The search for the checkpoint that a new job starts from, while its client waits.

A submission with `start_from` reads up to 64 MiB. Of a larger checkpoint it checks the sizes, and the new job's ranks
verify the rest.
"""

from collections.abc import Iterable

from service.store.job_state.checkpoints import CheckpointRow
from workers.common.messages.codes import Code
from workers.common.messages.compact import compact
from workers.common.messages.reason import Reason
from workers.common.spec.model import StartFrom
from workers.common.storage.checkpoints.deferred import complete_copies
from workers.common.storage.checkpoints.lineage import Checkpoint, read_summaries, select_valid_checkpoints
from workers.common.storage.checkpoints.verifying import Report, find
from workers.common.storage.interface import Storage

MAX_VERIFIED_BYTES = 64 << 20


def list_checkpoints(storage: Storage, job: str) -> list[Checkpoint]:
    """Return the summaries of a job's kept checkpoints, one per step and oldest first."""
    entries = select_valid_checkpoints(read_summaries(storage, job))
    by_step = {entry.step: entry for entry in entries if isinstance(entry, Checkpoint)}
    return [by_step[step] for step in sorted(by_step)]


def find_start(storage: Storage, start: StartFrom, report: Report) -> Checkpoint | None:
    """Return the intact checkpoint that `start` names, or None.

    Of a large one, only the file sizes are checked. The new job's ranks verify its checksums when they load it.
    """
    complete_copies(storage, target=start.job)  # it may be a branch that has not started
    found = find(storage, start.job, start.step, must_read=lambda piece: False, report=report)
    is_small = found is not None and sum(piece["size"] for piece in found.manifest["pieces"]) <= MAX_VERIFIED_BYTES
    return find(storage, start.job, start.step, report=report) if is_small else found


def explain_earlier_start(asked: StartFrom | None, start: Checkpoint, rows: Iterable[CheckpointRow]) -> list[Reason]:
    """Return a warning if a job that asked for another's latest checkpoint gets an earlier one."""
    latest = max((row.step for row in rows if row.number > start.number and not row.is_deleted), default=0)
    if asked is None or asked.step is not None or latest <= start.step:
        return []
    return [Reason.of("resume_from_earlier", step=start.step, latest=latest, job=asked.job)]


def explain_ignored_start(start: Checkpoint) -> list[Reason]:
    """Return a warning if the checkpoint is of a script in dataset sink mode or an own loop, which no clone resumes."""
    head = start.manifest["head"]
    if "fast_forward" in head:  # the final weights; admission refuses the loop's other checkpoints
        return [Reason.of("resume_reruns_source", step=start.step, why=Reason.of("resume_own_loop_ignores_source"))]
    status = head.get("resume") or {}
    if status.get("problem") == compact(Code.HEARD_RESUME_MINDFORMERS):
        return [Reason.of("resume_reruns_source", step=start.step, why=Reason.of(Code.HEARD_RESUME_MINDFORMERS))]
    has_sink_problem = status.get("problem") == compact(Code.HEARD_RESUME_SINK)  # 0.6.0 has only the problem
    if not status.get("is_sink", has_sink_problem):
        return []
    return [Reason.of("resume_reruns_source", step=start.step, why=Reason.of(Code.HEARD_RESUME_SINK))]
