"""A plain script's working directory: a folder in the shared storage, or a node's mirror of an object store."""

import os
import sys
import threading
import time
from pathlib import Path

from workers.common.messages.reason import Reason, kind_of
from workers.common.storage.artifacts.workspace import StoredWorkspace
from workers.common.storage.checkpoints.lineage import Seal, read_summaries
from workers.common.storage.folder import FolderStorage
from workers.data.files.mirror import Mirror
from workers.script.attempt import Attempt
from workers.script.completion import wait_for_uploads
from workers.script.rank_environment import list_nodes
from workers.script.snapshots import resume_folder
from workers.snapshot.files import FileTracker
from workers.snapshot.keeping import CheckpointKeeper
from workers.snapshot.saves import SavedFile

DEFAULT_UPLOAD_SECONDS = 60.0
"""The upload interval of a job without time-based checkpoints."""


def open_workspace(attempt: Attempt) -> tuple[Path, FileTracker]:
    """Return the working directory and the tracker of its files. A mirror is restored, and uploaded periodically."""
    work = attempt.work
    storage = attempt.storage
    if isinstance(storage, FolderStorage):
        return Path(work.code), FileTracker(Path(work.code), storage.place(resume_folder(work.job)), attempt.rank)
    nodes = list_nodes(attempt.plan)
    mirror = Mirror(StoredWorkspace(storage, work.job), Path(work.workspace), attempt.plan.generation)
    is_first = mirror.restore(Path(work.code), attempt.rank)
    files = FileTracker(mirror.files, mirror.resume, attempt.rank)
    mirror.untracked = files.suspended

    def upload() -> None:
        with files.view_lock:
            if not files.is_private:  # the mirror would see private files, and the real ones do not change meanwhile
                mirror.upload()

    attempt.upload_files = upload
    if len(set(nodes)) > 1:
        note = Reason.of("workspace_per_node", nodes=len(set(nodes)))
        attempt.channel.update_report(notes=(*attempt.channel.report.notes, note))
    if is_first:
        threading.Thread(target=_upload_periodically, args=(attempt,), name="workspace", daemon=True).start()
    return mirror.files, files


def guard_checkpoints(attempt: Attempt, files: FileTracker) -> None:
    """Keep the script's checkpoints of earlier attempts from now on, until this attempt has passed them."""
    pid = os.getpid()
    noted = set()

    def warn(reason: Reason) -> None:
        os.write(2, f"Muster: {reason}\n".encode(errors="replace"))  # the script may be inside a write to sys.stderr
        if os.getpid() == pid and kind_of(reason) not in noted:
            noted.add(kind_of(reason))
            attempt.record_text("note", reason)

    run = SavedFile("", attempt.plan.generation, attempt.rank, len(attempt.plan.members), 0, 0)
    nodes = list_nodes(attempt.plan)
    remote = {rank for rank, node in enumerate(nodes) if attempt.storage.is_remote and node != nodes[attempt.rank]}
    attempt.keeper = CheckpointKeeper(files, run, attempt, warn, lambda: read_reached_step(attempt), remote)
    sys.addaudithook(attempt.keeper.observe_event)


def release_checkpoints(attempt: Attempt) -> None:
    """Release the kept checkpoints that a finished script has passed, once other nodes have uploaded their files."""
    if attempt.keeper is None:
        return
    if attempt.keeper.remote_ranks:
        wait_for_uploads(attempt)
    attempt.keeper.finish()


def read_reached_step(attempt: Attempt) -> int:
    """Return the furthest step that an earlier attempt has reported."""
    entries = read_summaries(attempt.storage, attempt.work.job)
    return max([attempt.start.step, *(entry.ended for entry in entries if isinstance(entry, Seal))])


def _upload_periodically(attempt: Attempt) -> None:
    while True:
        time.sleep(attempt.work.checkpoint.every_seconds or DEFAULT_UPLOAD_SECONDS)
        attempt.persist_files()
