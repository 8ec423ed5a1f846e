"""A service whose home directory, scratch folder, storage and temporary directory share one small disk."""

import time
from pathlib import Path

import pytest

from api.client import Client, MusterError
from service.install.lifetime import pid_of
from service.settings import load_settings
from tests.support.disks import fill, full, needs_mounts, read_only, small_disk
from tests.support.e2e.jobs import ONE, held, undisturbed, wait_step
from tests.support.eventually import eventually
from tests.support.service_fixture import TINY, Muster, cli
from workers.common.messages.reason import walk
from workers.common.wire.activity import Activity, read_page
from workers.host.process import folder_of

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, needs_mounts]

EPOCHS = 50
STEPS = 200
TWO = {"initial": 2, "min": 2, "max": 2}
NO_RETRIES = dict.fromkeys(("USER", "RANK_CRASH", "HANG", "STARTUP", "NODE_LOST", "PREEMPTED"), 0)
SAVE_TIMEOUT = 5.0
"""With `limits.step` of half a second."""


@pytest.fixture(scope="module")
def disk():
    with small_disk(96) as folder:
        (folder / "t").mkdir()
        yield folder


def start_service(disk):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TMPDIR", str(disk / "t"))
        return cli(disk / "home", "up", "--cpus", "4")


@pytest.fixture(scope="module")
def muster(disk):
    up = start_service(disk)
    try:
        assert up.returncode == 0, up.stderr
        with Client.of_home(disk / "home") as client:
            yield Muster(disk / "home", client)
    finally:
        cli(disk / "home", "down")


def submit(muster, gate, **changes):
    """Submit a job that trains slowly until `finish`, and fails at its first retry."""
    fields = {"ranks": ONE, "checkpoint": {"every_steps": 0}} | changes
    return muster.submit(params=held(gate, 0.04), epochs=EPOCHS, budgets=NO_RETRIES, **fields)


def finish(muster, job, gate):
    """Let a job end, and check that it has lost nothing."""
    (gate / "held").unlink(missing_ok=True)
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    alone = undisturbed(TINY, epochs=EPOCHS)
    assert {name: ended["result"][name] for name in alone} == alone
    losses = muster.client.rows(job, "metrics", name="loss", limit=100_000)
    assert [row["step"] for row in losses] == list(range(1, STEPS + 1))
    assert (ended["steps_redone"], [node["closed"] for node in muster.client.nodes()]) == (0, [""])
    return ended


def wait_for_cause(muster, job, code, folder):
    """Wait until the job's status names a problem of a folder, or of one in it."""

    def names_cause():
        messages = walk(muster.client.job(job)["reason_parts"])
        return any(each["kind"] == code and Path(each["values"]["folder"]).is_relative_to(folder) for each in messages)

    eventually(names_cause, 30)


def wait_for_save(muster, job, step=0):
    """Wait until the first rank waits for a checkpoint. The database may not have its latest step."""
    page = folder_of(load_settings(muster.home).scratch, job, 1) / "phase"

    def is_waiting():
        before = read_page(page)[:2]
        time.sleep(0.5)
        return before == read_page(page)[:2] and before[0] is Activity.SAVE and before[1] >= step

    eventually(is_waiting, 60)


def test_a_launch_waits_for_space(muster, disk, tmp_path):
    job = submit(muster, tmp_path)
    eventually(lambda: (load_settings(muster.home).storage / "jobs" / job / "lineage" / "00000001.json").exists(), 30)
    with full(disk):  # the host's process is starting
        wait_for_cause(muster, job, "disk_full", muster.home)
        eventually(folder_of(load_settings(muster.home).scratch, job, 1).exists, 20)
        time.sleep(SAVE_TIMEOUT)
    finish(muster, job, tmp_path)


def test_training_and_checkpoints_wait_while_jobs_are_cancelled_and_deleted(muster, disk, tmp_path):
    other = submit(muster, tmp_path, name="other")
    job = submit(muster, tmp_path, ranks=TWO, checkpoint={"every_steps": 5}, limits={"step": SAVE_TIMEOUT / 10})
    wait_step(muster, other, 1)
    wait_step(muster, job, 2)
    supervisor = pid_of(muster.home)
    ranks = muster.rank_processes(job)
    with full(disk):
        wait_for_save(muster, job)
        (controller,) = muster.processes("controller")
        controller.kill()  # the supervisor logs that, and the next controller starts on the full disk
        time.sleep(2 * SAVE_TIMEOUT)
        fill(disk)
        assert f"the disk of {muster.home}" in cli(muster.home, "status", job).stdout
        assert [each["free"] < 1 << 20 for each in muster.client.disks()] == [True] * 3
        muster.client.cancel(other)
        assert muster.client.wait(other, 120)["phase"] == "CANCELLED"
        fill(disk)
        assert cli(muster.home, "delete", "other").stdout == f"deleted other ({other})\n"
        eventually(lambda: not (muster.home / "storage" / "jobs" / other).exists(), 10)
    assert (pid_of(muster.home), muster.rank_processes(job)) == (supervisor, ranks)
    assert finish(muster, job, tmp_path)["generation"] == 1


def test_the_end_waits_for_a_read_only_disk_and_for_a_full_one(muster, disk, tmp_path):
    job = submit(muster, tmp_path)
    settings = load_settings(muster.home)
    wait_step(muster, job, 1)
    with read_only(settings.scratch):
        wait_for_cause(muster, job, "disk_read_only", settings.scratch)
    with read_only(settings.storage):
        wait_for_cause(muster, job, "disk_read_only", settings.storage)
        with pytest.raises(MusterError, match=f"{settings.storage} is on a read-only file system"):
            muster.client.delete(job)
    files = settings.storage / "jobs" / job
    (files / "saves").mkdir()
    with read_only(files, files / "saves", files / "lineage"):  # only the end record is refused
        with full(disk):
            (tmp_path / "held").unlink()
            wait_for_save(muster, job, STEPS)
        eventually(lambda: muster.client.rows(job, "checkpoints"), 30)
        wait_for_cause(muster, job, "disk_read_only", settings.storage)
    assert finish(muster, job, tmp_path)["generation"] == 1


def test_the_service_starts_on_a_full_disk(muster, disk):
    job = muster.submit(resources={"cpu": 64})
    muster.client.cancel(job)
    muster.client.wait(job, 60)
    cli(muster.home, "down")
    with full(disk):
        up = start_service(disk)
        assert (up.returncode, f"the disk of {muster.home} is full" in up.stderr) == (0, True), up.stderr
        fill(disk)
        assert muster.client.delete(job)["id"] == job
