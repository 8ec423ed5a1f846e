"""The stored workspace of an elastic script, as the rank that runs the callbacks loads it and puts it into checkpoints.

A new leader continues with the latest upload. After a restart, it returns to the checkpoint's version instead, so the
files and the callbacks never keep anything of the steps that the job repeats.
"""

import json
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.workspace import Index, StoredWorkspace
from workers.common.storage.artifacts.workspace_versions import (
    STARTUP_FILE,
    VersionWriter,
    has_version,
    list_startup_files,
    read_version,
    return_to_version,
)
from workers.common.storage.checkpoints.checkpoint import Attach
from workers.common.storage.checkpoints.lineage import (
    Checkpoint,
    Seal,
    read_manifest,
    read_summaries,
    select_valid_checkpoints,
)
from workers.compute.elastic.workspace import Workspace
from workers.data.files.mirror import Mirror
from workers.rank.generation import Generation


@dataclass(frozen=True, slots=True)
class Source:
    """The workspace that belongs to the members' training state."""

    index: Index
    is_latest: bool = False
    """Whether it is the latest upload. Otherwise it must replace that."""
    is_void: bool = False
    """Whether it may have steps that a failed audit has voided. A checkpoint of 0.6.0 has no version to return to."""
    note: Reason | None = None


def find_source(stored: StoredWorkspace, generation: Generation) -> Source | None:
    """Return the workspace for the rank's step, or None if it is missing."""
    plan = generation.plan
    rank_state = generation.rank_state
    step = rank_state.state.step
    entries = read_summaries(stored.storage, stored.job)
    uploaded = stored.find_latest_generation()
    # The seals tell of a restart even if its own generation has ended before any rank took over.
    seals = [entry for entry in entries if isinstance(entry, Seal) and uploaded < entry.generation <= plan.generation]
    latest = stored.read_complete_index()
    if latest is not None and not seals and plan.restore is None:
        return Source(latest, is_latest=True)
    summaries = [
        each for each in select_valid_checkpoints(entries) if isinstance(each, Checkpoint) and each.step == step
    ]
    if not summaries:
        return None if step else Source({})
    restored = rank_state.get_restored()
    summary = next((each for each in summaries if restored and each.number == restored.lineage), summaries[-1])
    checkpoint = read_manifest(stored.storage, stored.job, summary)
    source_job = checkpoint.manifest["head"].get("source")
    if has_version(checkpoint):
        version = read_version(stored.storage, checkpoint)
        own = list_startup_files(stored, version) if source_job else ()  # such as a dump of the new job's arguments
        return Source({name: entry for name, entry in version.items() if name not in own})
    if source_job:
        return Source({}, note=Reason.of("elastic_files_not_carried", job=source_job))
    if latest is None:
        return None if step else Source({})
    return Source(latest, is_latest=True, is_void=any(fence.is_rewind for fence in seals))


class ScriptFiles:
    """One rank's access to the job's stored workspace."""

    mirror: Mirror

    def __init__(self, workspace: Workspace, stored: StoredWorkspace) -> None:
        self.stored = stored
        self._workspace = workspace
        self._versions = VersionWriter(stored)

    def take_over(self, source: Source, generation: int, rank: int) -> None:
        """Download a workspace into the script's folder, and upload from there from now on."""
        if not source.is_latest:
            return_to_version(self.stored, source.index, generation, rank)
        self.mirror = self._workspace.take_over(self.stored, generation, rank)
        path = self.mirror.resume / Path(STARTUP_FILE).name
        times = json.loads(path.read_text()) if path.exists() else {}
        path.write_text(
            json.dumps(times | {name: stamp.mtime_ns for name, stamp in self.mirror.list_changed().items()})
        )

    def attach(self, index: Index) -> Attach:
        """Return the function by which the saver's thread copies a workspace into a checkpoint."""
        return partial(self._versions.write, index)
