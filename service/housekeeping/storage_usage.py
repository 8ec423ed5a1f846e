"""Storage accounting by team and job.

A file that several jobs of a team share (a hard-linked checkpoint, a bundle or uploaded data) is counted once, for the
oldest of them. Teams are counted independently, so one team's total reveals nothing about another's jobs.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

from service.backend import Backend
from service.errors import StoreUnwritable
from service.housekeeping.purging import locate_tensorboard
from service.store.job_state.storage_usage import Sizes, StoredJob
from workers.common.jobfolder import bundle
from workers.common.storage.artifacts.uploads import data_key
from workers.common.storage.checkpoints.lineage import checkpoint_folders, folder

CATEGORIES = ("checkpoints", "files", "bundles", "data", "logs")
SETTLING_TIME = timedelta(minutes=1)
"""The time after a job's end during which the controller may still be deleting its surplus checkpoints."""


def measure_usage(back: Backend, teams: Collection[str] | None, limit: int) -> dict[str, list[dict[str, Any]]]:
    """Return the storage use of these teams, or of all for None, and their `limit` largest jobs."""
    names, jobs = back.cleanup.usage.list_jobs(teams)
    totals = {team: Counter[str]() for team in names}
    counted: dict[str, set[tuple[str, str]]] = {team: set() for team in names}
    rows: list[dict[str, Any]] = []
    for job, sizes in zip(jobs, _measure_jobs(back, jobs), strict=True):
        used = _charge_job(sizes, counted[job.team])
        totals[job.team].update(used, jobs=1)
        rows.append({"id": job.id, "name": job.name, "team": job.team, "phase": job.phase.value, **used})
    by_team: list[dict[str, Any]] = [
        {"team": team, **{name: used[name] for name in ("jobs", *CATEGORIES, "total")}} for team, used in totals.items()
    ]
    by_team.sort(key=lambda row: (-row["total"], row["team"]))
    return {"teams": by_team, "jobs": sorted(rows, key=lambda row: -row["total"])[:limit]}


def publish_totals(back: Backend) -> None:
    """Store each team's total for the Prometheus endpoint."""
    back.cleanup.usage.publish_totals({row["team"]: row["total"] for row in measure_usage(back, None, 0)["teams"]})


def _charge_job(sizes: Sizes, counted: set[tuple[str, str]]) -> dict[str, int]:
    """Return a job's bytes by category and in total, without the files in `counted`, to which its own are added."""
    used = {category: sizes.exclusive.get(category, 0) for category in CATEGORIES}
    for category, files in sizes.shared.items():
        used[category] += sum(size for name, size in files.items() if (category, name) not in counted)
        counted.update((category, name) for name in files)
    return used | {"total": sum(used.values())}


def _measure_jobs(back: Backend, jobs: Sequence[StoredJob]) -> list[Sizes]:
    """Return each job's sizes. Only jobs without a valid cached measurement are scanned."""
    sizes = [job.cached or _scan_job(back, job) for job in jobs]
    settled = back.now() - SETTLING_TIME
    final = [
        (job, size)
        for job, size in zip(jobs, sizes, strict=True)
        if job.cached is None and job.phase.is_terminal and job.changed <= settled
    ]
    with suppress(StoreUnwritable):  # the sizes are needed most when the disk is full
        back.cleanup.usage.cache_sizes(final)
    return sizes


def _scan_job(back: Backend, job: StoredJob) -> Sizes:
    tensorboard, prefix = locate_tensorboard(back, job.id, job.name)
    exclusive = {"checkpoints": 0, "files": sum(item.size for item in tensorboard.scan(prefix))}
    exclusive["logs"] = back.cleanup.measure_log(job.id)
    shared = {
        "checkpoints": {},
        "files": {},
        "bundles": {job.bundle: back.storage.size(bundle.key(job.bundle)) or 0},
        "data": {digest: back.storage.size(data_key(digest)) or 0 for digest in job.data},
    }
    shards = tuple(f"{name}/" for name in checkpoint_folders(job.id))
    for item in back.storage.scan(folder(job.id)):
        category = "checkpoints" if item.key.startswith(shards) else "files"
        if item.link is None:
            exclusive[category] += item.size
        else:
            shared[category][item.link] = item.size
    return Sizes(exclusive, shared)
