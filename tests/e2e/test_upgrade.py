"""Running jobs survive an upgrade of the service."""

import json
import os
import sqlite3
import subprocess
import sys
import zipfile
from contextlib import closing
from pathlib import Path

import pytest

from api.client import Client
from service.settings import ROOT
from tests.migrations.kept import RELEASES, bring
from tests.migrations.live_scripts import ELASTIC_EPOCHS
from tests.migrations.live_upgrade import LENGTH
from tests.migrations.releases import (
    LATEST,
    OWN_SERVICE,
    RELEASE_0_2,
    RELEASE_0_3,
    RELEASE_0_4,
    RELEASE_0_5,
    extract_release,
)
from tests.support.e2e.jobs import lived, undisturbed
from tests.support.e2e.pacing import remove_pacing
from tests.support.network import needs_root
from tests.support.servers.postgres import Postgres
from tests.support.service_fixture import TINY, Json, Muster, cli
from workers.numerics.ledger import expected_ledger
from workers.numerics.sampling import Sampling

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
CONTROLLER = ["controller"]


def forget_machine(database: Path) -> None:
    """Adapt the fixtures to this CPU. The digits example is bitwise identical on all CPUs tried."""
    with closing(sqlite3.connect(database)) as opened, opened:
        opened.execute("UPDATE jobs SET numeric_class = json_remove(numeric_class, '$.device', '$.instructions')")
        if opened.execute("SELECT 1 FROM pragma_table_info('jobs') WHERE name = 'node_class'").fetchone():
            opened.execute("UPDATE jobs SET node_class = ''")


def cancel_endless_job(database: Path) -> None:
    """Request the cancellation before the service starts, which would otherwise launch that job's ranks."""
    with closing(sqlite3.connect(database)) as opened, opened:
        opened.execute("UPDATE jobs SET desired_run = 'cancel' WHERE name = 'running'")


def run_upgrade(module: str, release: str, folder: Path, *arguments: str) -> Json:
    """Run a scenario of `tests.migrations` in its own network namespace, and return its outcome."""
    old = extract_release(release, folder)
    alone = ["unshare", "-n", "sh", "-c", 'ip link set lo up; exec "$0" "$@"']
    argv = [sys.executable, "-m", f"tests.migrations.{module}", str(old), str(folder), *arguments]
    done = subprocess.run([*alone, *argv], cwd=ROOT, check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.release
@OWN_SERVICE
@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_job_resumes_from_a_checkpoint_of_an_earlier_release(release: Path, tmp_path: Path) -> None:
    home = tmp_path / "m"
    bring(release, home)
    forget_machine(home / "muster.db")
    cancel_endless_job(home / "muster.db")
    remove_pacing(home)
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, sorted(cores)[:2])  # stored jobs with unpinned thread pools began on two cores
    try:
        up = cli(home, "up", "--cpus", "1")  # each further rank would compile the program again
    finally:
        os.sched_setaffinity(0, cores)
    assert up.returncode == 0, up.stderr
    try:
        with Client.of_home(home) as client:
            jobs = {row["name"]: row["id"] for row in client.jobs()}
            ended = client.wait(jobs["goes-on"], 300)
            assert client.wait(jobs["running"], 60)["phase"] == "CANCELLED"
            released = client.job(jobs["trained"])["result"]  # the release's own run of the same program
            last = lived(Muster(home, client), jobs["goes-on"])[-1]
    finally:
        assert cli(home, "down").returncode == 0
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert last["from_step"] == 80, "its newest checkpoint"
    assert ended["result"]["evaluation"]["eval_accuracy"] >= 0.97
    assert ended["result"]["weights_sha256"] == released["weights_sha256"], "as without the upgrade"
    assert ended["result"]["samples"] == 20 * 1498
    assert ended["result"]["ledger"] == expected_ledger(Sampling(1498, 8, 16, 7), 240)


@pytest.mark.postgres
@needs_root
@pytest.mark.parametrize(
    ("release", "parts"),
    [
        pytest.param(RELEASE_0_2, CONTROLLER, marks=[pytest.mark.release, OWN_SERVICE], id=RELEASE_0_2),
        pytest.param(RELEASE_0_3, CONTROLLER, marks=[pytest.mark.release, OWN_SERVICE], id=RELEASE_0_3),
        pytest.param(RELEASE_0_4, ["controller", "node"], marks=[pytest.mark.release, OWN_SERVICE], id=RELEASE_0_4),
        pytest.param(RELEASE_0_5, ["controller", "node"], marks=[pytest.mark.release, OWN_SERVICE], id=RELEASE_0_5),
        pytest.param(LATEST, ["controller", "node"], marks=pytest.mark.release, id=LATEST),
        pytest.param(RELEASE_0_4, ["node", "controller"], marks=pytest.mark.endurance, id="node first"),
    ],
)
def test_training_continues_through_a_controller_upgrade(
    release: str, parts: list[str], tmp_path: Path, postgres: Postgres
) -> None:
    """The old ranks train on until both the controller and the node are upgraded. The job then moves."""
    found = run_upgrade("live_upgrade", release, tmp_path, postgres.empty(), *parts)
    check_undisturbed(found, kills=2 if parts == ["controller", "node"] else 1)
    assert found["has_survived"] == [True, False][: len(parts)]
    assert found["upgrades"].count("release_changed") == len(parts) - 1


def check_undisturbed(found: Json, kills: int) -> None:
    assert found["phase"] == "SUCCEEDED", found["reason"]
    failures = [outcome for outcome in found["outcomes"] if outcome not in ("RESCALE", "SUPERSEDED", "FINISHED")]
    assert failures == ["RANK_CRASH"] * kills, "only the kills use retries"
    assert found["result"]["weights_sha256"] == undisturbed(TINY, **LENGTH)["weights_sha256"]
    assert found["steps_redone"] == 0


@pytest.mark.endurance
@pytest.mark.postgres
@needs_root
def test_the_released_controller_moves_a_job_to_an_upgraded_node(tmp_path: Path, postgres: Postgres) -> None:
    found = run_upgrade("live_upgrade", LATEST, tmp_path, postgres.empty(), "node", "controller")
    assert found["has_survived"] == [False, False]
    assert found["upgrades"] == ["release_changed"]
    check_undisturbed(found, kills=2)


def split_at_restart(log: Path) -> tuple[list[str], str]:
    """Return the digests of a script's steps before its only restart, and that of the state which it restored."""
    _, before, after = (part.split() for part in log.read_text().split("start"))
    return before[2::2], after[0]


@pytest.mark.endurance
@pytest.mark.postgres
@needs_root
def test_scripts_and_a_tokenization_move_to_an_upgraded_node(tmp_path: Path, postgres: Postgres) -> None:
    found = run_upgrade("live_scripts", LATEST, tmp_path, postgres.empty())
    for name, expected in {"scaled": [], "killed": ["RANK_CRASH"], "elastic": [], "tokenize": []}.items():
        job = found[name]
        failures = [each for each in job["outcomes"] if each not in ("", "RESCALE", "SUPERSEDED", "FINISHED")]
        assert (job["upgrades"], failures) == (["release_changed"], expected), job["events"]
    steps, restored = split_at_restart(tmp_path / "scaled")
    assert (restored, found["scaled"]["steps_redone"]) == (steps[-1], 0)
    steps, restored = split_at_restart(tmp_path / "killed")
    assert restored in steps
    assert found["tokenize"]["phase"] == "SUCCEEDED", found["tokenize"]["reason"]
    assert set(found["kept_parts"]) == {True}
    assert found["differing_files"] == []
    assert found["elastic"]["result"]["weights_sha256"] == undisturbed(tmp_path / "elastic")["weights_sha256"]
    files = zipfile.Path(tmp_path / "elastic.zip", "files/")
    assert json.loads((files / "summary.json").read_text())["epochs"] == list(range(1, ELASTIC_EPOCHS + 1))
    logged = [int(line.split()[0]) for line in (files / "train.log").read_text().splitlines()]
    assert logged == list(range(1, 6 * ELASTIC_EPOCHS + 1))
