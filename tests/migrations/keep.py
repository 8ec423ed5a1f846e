"""Generator of a release's migration fixtures: `python -m tests.migrations.keep v0.1.0`.

A real service runs jobs that succeed, lose a rank, fail and are cancelled. Its databases are stored without
machine-specific names, with the checkpoints and program of a running job, and a `muster backup` archive if the release
supports it. The subfolder `paused` holds a second installation, with a paused job for each way of training. Copy this
package into that release's tree (`git archive`) and run it there.
"""

import os
import shutil
import signal
import sqlite3
import sys
import tarfile
import tempfile
from collections.abc import Callable, Collection
from contextlib import closing
from pathlib import Path

from service.settings import ROOT, Settings
from tests.eventually import eventually
from tests.migrations.releases import run_service
from tests.service_fixture import DIGITS, Muster
from tests.tiny_chat_model import write_model

KEPT = Path(__file__).parent
FILES = ("muster.db", "metrics.db")
RECIPE = ROOT / "workers" / "recipes" / "finetune"
PACE_MS = 25
"""Slows a job down enough to pause it before its last step."""
TWO_RANKS = {"initial": 2, "min": 2, "max": 2}
VARIANTS = {
    "graph": {"execution": "graph"},
    "blocks": {"execution": "blocks", "layout": {"stages": 2}, "ranks": TWO_RANKS},
    "eager": {"execution": "eager"},
    "one-bit": {"execution": "blocks", "compress": {"gradients": "1bit"}, "ranks": TWO_RANKS},
}
"""The spec fields of each paused job that trains `program`."""


def kill_one(muster: Muster, job: str) -> None:
    """SIGKILL the job's last rank once it has trained a while."""
    eventually(lambda: muster.client.job(job)["step"] > 50, 120)
    os.kill(muster.client.rows(job, "ranks")[-1]["pid"], signal.SIGKILL)


def live(muster: Muster) -> list[str]:
    """Run a job to each terminal phase and leave two running. Return the one that the tests will finish."""
    trained = muster.submit(DIGITS, name="trained", checkpoint={"every_steps": 20})
    kill_one(muster, trained)
    failed = muster.submit(name="failed", params={"fault": "nan"})
    cancelled = muster.submit(name="cancelled", epochs=100_000)
    eventually(lambda: muster.client.job(cancelled)["phase"] == "RUNNING", 120)
    muster.client.cancel(cancelled)
    for job in (trained, failed, cancelled):
        muster.client.wait(job)
    running = muster.submit(name="running", epochs=100_000)
    goes_on = muster.submit(DIGITS, name="goes-on", pace_ms=20)
    for job, step in ((running, 20), (goes_on, 90)):
        eventually(lambda job=job, step=step: muster.client.job(job)["step"] > step, 120)  # type: ignore[misc]
    return [goes_on]


def pause_jobs(muster: Muster) -> list[str]:
    """Pause a job of each kind in the middle of training, and return them."""
    jobs = [
        pause_job(muster, muster.submit(KEPT / "program", name=name, pace_ms=PACE_MS, **fields))
        for name, fields in VARIANTS.items()
    ]
    jobs.append(pause_job(muster, submit_lora(muster)))
    jobs.append(pause_job(muster, muster.client.run(KEPT / "script" / "train.py", ranks=2, name="script")["id"]))
    return jobs


def submit_lora(muster: Muster) -> str:
    """Submit the fine-tuning recipe with default packing and validation. The model is uploaded, so it is stored too."""
    model, chats = write_model(muster.home / "base"), muster.home / "twice.jsonl"
    chats.write_bytes(2 * (RECIPE / "chats.jsonl").read_bytes())  # pins how the validation split treats duplicates
    data, params = {path.name: str(path) for path in (model, chats)}, {"model": "base", "data": chats.name, "lora": 2}
    return muster.submit(RECIPE, name="lora", data=data, params=params, epochs=None, steps=20, pace_ms=PACE_MS)


def pause_job(muster: Muster, job: str) -> str:
    """Pause a job after its first steps, wait until it has saved a checkpoint and stopped, and return it."""
    eventually(lambda: (found := muster.client.job(job))["step"] >= 3 or found["phase"] == "FAILED", 120)
    muster.client.wish(job, "pause")
    eventually(lambda: muster.client.job(job)["phase"] in ("WAITING", "SUCCEEDED", "FAILED"), 120)
    found = muster.client.job(job)
    assert found["phase"] == "WAITING", found["reason"]
    assert 0 < found["step"] < found["steps_total"], f"{found['name']} was paused too late; use an idle machine"
    return job


def keep(home: Path, folder: Path, jobs: Collection[str]) -> None:
    """Copy the databases, without this machine's names, and the stored files of some jobs."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for name in FILES:
        with closing(sqlite3.connect(home / name)) as source:
            source.execute("VACUUM INTO ?", (str(folder / name),))
        forget_names(folder / name, {str(ROOT): "/opt/muster", str(home): "/srv/muster"})
    with tarfile.open(folder / "storage.tar.gz", "w:gz") as archive:
        archive.add(home / "storage", "storage", filter=lambda item: _nameless(item, jobs))


def forget_names(path: Path, folders: dict[str, str]) -> None:
    """Remove this machine's host names and paths from a database."""
    with closing(sqlite3.connect(path, isolation_level=None)) as kept:
        columns = kept.execute(
            "SELECT m.name, c.name FROM sqlite_master m, pragma_table_info(m.name) c "
            "WHERE m.type = 'table' AND c.type IN ('TEXT', 'JSON')"
        )
        for table, column in columns.fetchall():
            for folder, name in folders.items():
                kept.execute(f"UPDATE {table} SET {column} = replace({column}, ?, ?)", (folder, name))  # noqa: S608
        if path.name == "muster.db":
            kept.execute("UPDATE nodes SET name = 'node-a'")
            kept.execute("UPDATE lease SET holder = 'controller-a'")
        kept.execute("VACUUM")  # otherwise the old names stay readable in free pages


def _nameless(item: tarfile.TarInfo, jobs: Collection[str]) -> tarfile.TarInfo | None:
    parts = Path(item.name).parts
    if parts[1:2] == ("jobs",) and parts[2:] and parts[2] not in jobs:
        return None
    item.uname = item.gname = ""
    return item


def archive(folder: Path) -> None:
    """Put an archive of the release's own `muster backup` in place of the databases."""
    from service.store.backup import back_up

    (folder / "settings.json").write_text('{"home": "/srv/muster"}')
    back_up(Settings(home=folder), folder / "backup.tar.gz")
    for name in (*FILES, "settings.json"):
        (folder / name).unlink()


def store_installation(folder: Path, run_jobs: Callable[[Muster], list[str]]) -> None:
    """Run jobs on a new service, and store its databases with the files of the jobs that `run_jobs` returns."""
    with tempfile.TemporaryDirectory(prefix="muster-keep-") as name, run_service(ROOT, Path(name), 8) as muster:
        keep(muster.home, folder, run_jobs(muster))
    if (ROOT / "service" / "store" / "backup.py").exists():
        archive(folder)


def main() -> None:
    """Run the command line."""
    store_installation(KEPT / sys.argv[1], live)
    store_installation(KEPT / sys.argv[1] / "paused", pause_jobs)


if __name__ == "__main__":
    main()
