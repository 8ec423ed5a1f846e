"""Running jobs survive an upgrade of the service."""

import json
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from api.client import Client
from service.settings import ROOT
from tests.e2e.jobs import lived
from tests.migrations.kept import RELEASES, bring
from tests.network import needs_root
from tests.postgres import Postgres
from tests.service_fixture import Muster, cli
from workers.numerics.audit import expected_ledger
from workers.numerics.sampling import Sampling

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
WEIGHTS = "736be2ed37c289184477a4b23195d2ed"
"""The result of the digits example with unpinned thread pools on two cores, on all CPUs tried."""


def forget_machine(database: Path) -> None:
    """Adapt the fixtures to this CPU. The digits example is bitwise identical on all CPUs tried."""
    with closing(sqlite3.connect(database)) as opened, opened:
        opened.execute("UPDATE jobs SET numeric_class = json_remove(numeric_class, '$.device', '$.instructions')")


@pytest.mark.parametrize(
    "release",
    [RELEASES[0], *(pytest.param(path, marks=pytest.mark.endurance) for path in RELEASES[1:])],
    ids=lambda path: path.name,
)
def test_job_resumes_from_a_checkpoint_of_an_earlier_release(release: Path, tmp_path: Path) -> None:
    home = tmp_path / "m"
    bring(release, home)
    forget_machine(home / "muster.db")
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, sorted(cores)[:2])  # the stored jobs began on two cores, with unpinned thread pools
    try:
        up = cli(home, "up", "--cpus", "4")
    finally:
        os.sched_setaffinity(0, cores)
    assert up.returncode == 0, up.stderr
    try:
        with Client.of_home(home) as client:
            jobs = {row["name"]: row["id"] for row in client.jobs()}
            client.cancel(jobs["running"])
            ended = client.wait(jobs["goes-on"], 300)
            last = lived(Muster(home, client), jobs["goes-on"])[-1]
    finally:
        assert cli(home, "down").returncode == 0
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert last["from_step"] == 80, "its newest checkpoint"
    assert ended["result"]["evaluation"]["eval_accuracy"] >= 0.97
    assert ended["result"]["weights_sha256"].startswith(WEIGHTS), "as without the upgrade"
    assert ended["result"]["samples"] == 20 * 1498
    assert ended["result"]["ledger"] == expected_ledger(Sampling(1498, 8, 16, 7), 240)


@pytest.mark.endurance
@pytest.mark.postgres
@needs_root
@pytest.mark.parametrize("release", ["6bc8056", "f36d8d5"])
def test_training_continues_through_a_controller_upgrade(release: str, tmp_path: Path, postgres: Postgres) -> None:
    old = tmp_path / release
    old.mkdir()
    archive = subprocess.run(["git", "archive", old.name], cwd=ROOT, check=True, capture_output=True).stdout
    subprocess.run(["tar", "x"], cwd=old, input=archive, check=True)
    alone = [
        "unshare",
        "-n",
        "sh",
        "-c",
        'ip link set lo up; exec "$0" "$@"',
    ]  # the Ray of that release contacts external addresses
    argv = [sys.executable, "-m", "tests.migrations.live_upgrade", str(old), str(tmp_path), postgres.empty()]
    done = subprocess.run([*alone, *argv], cwd=ROOT, check=True, capture_output=True, text=True)
    found = json.loads(done.stdout)
    assert found["phase"] == "SUCCEEDED", found["reason"]
    assert found["trained_on"]
    assert found["same_weights"]
    assert found["steps_redone"] == 0
