"""Monitoring of the disks that the API can see. It needs no database write, which a full disk would refuse."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from service.control.state.job import Phase
from service.store.reserve import fill_reserve
from service.store.rows import columns_of, message_from
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason
from workers.common.storage.disks import MIN_FREE_BYTES, measure_disk, names_disk, probe_disk

Purpose = Literal["home", "storage", "scratch"]
SCRATCH_KEY = "scratch disk"
"""The entry of a node's `usage` with the size and the free bytes of its scratch disk. No job has this id."""


@dataclass(frozen=True, slots=True)
class Disk:
    """The state of a folder's disk. Sizes are in bytes."""

    purpose: Purpose
    node: str
    """The node of a scratch folder, or empty for the API's own machine."""
    folder: str
    size: int
    free: int
    problem: Reason


class DiskMonitor:
    """Keeps the latest measurements, so that a request never waits for a mount that does not respond."""

    def __init__(self, folders: Mapping[Purpose, Path], *, is_database_in_home: bool) -> None:
        self.folders = folders
        self._is_database_in_home = is_database_in_home
        self.disks: tuple[Disk, ...] = ()

    def refresh(self) -> None:
        """Measure each disk, and complete the database's reserve."""
        if self._is_database_in_home:
            fill_reserve(self.folders["home"])
        self.disks = tuple(
            Disk(purpose, "", str(folder), *measure_disk(folder), probe_disk(folder))
            for purpose, folder in self.folders.items()
        )

    def holds_jobs(self, purpose: Purpose) -> bool:
        """Return whether a folder holds the rows or the files of all jobs."""
        holds_database = purpose == "home" and self._is_database_in_home
        return purpose == "storage" or holds_database

    @property
    def problem(self) -> Reason:
        """Why the database or the storage cannot be written, or an empty message."""
        return next((disk.problem for disk in self.disks if disk.problem and self.holds_jobs(disk.purpose)), NOTHING)


def describe_scratch(node: str, size: int, free: int) -> Disk:
    """Return the state of a node's scratch disk, from the measurements of its ranks."""
    return Disk(
        "scratch", node, "", size, free, Reason.of("node_disk_full", node=node) if free < MIN_FREE_BYTES else NOTHING
    )


def mark_etag(etag: str, problem: Reason) -> str:
    """Return an ETag that also changes when a disk's problem begins or ends."""
    return f"{etag}.disk" if problem else etag


def add_disk_problem(status: dict[str, Any], problem: Reason) -> dict[str, Any]:
    """Return a job's status with a disk's problem, which the controller may have been unable to store."""
    status = status | {"etag": mark_etag(status["etag"], problem)}
    if not problem or Phase(status["phase"]).is_terminal:
        return status
    reason = message_from(status, "reason")
    if names_disk(reason):
        return status
    shown = columns_of("reason", Reason.of(Code.DISK_STATUS, cause=problem, why=reason))
    return status | shown | {"steps_per_second": None, "seconds_left": None}
