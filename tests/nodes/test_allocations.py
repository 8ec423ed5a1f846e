"""The batch script of the guide, run by a user without root, with imitations of Slurm's variables and signals."""

import json
import re
import signal
import subprocess
import sys
import zipfile
from functools import partial

import psutil
import pytest

from service.settings import load_settings, read_token
from tests.nodes.batch_site import LENGTH, USER, Site
from tests.support.e2e.jobs import undisturbed
from tests.support.eventually import eventually
from tests.support.messages import pattern
from tests.support.network import needs_root, switched
from tests.support.service_fixture import TINY, has_ended
from workers.common.storage.checkpoints.lineage import Checkpoint, read_summaries
from workers.common.storage.folder import FolderStorage

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.slow, pytest.mark.cluster, needs_root]


@pytest.fixture
def site(tmp_path):
    with switched("abcde") as addresses:
        made = Site(tmp_path, addresses)
        made.install()
        try:
            yield made
        finally:
            eventually(lambda: made.signal_all("abcde", signal.SIGKILL) or not any(map(made._pids, "abcde")))


def list_saved_steps(site, job):
    entries = read_summaries(FolderStorage(site.shared / "run/storage"), job)
    return [entry.step for entry in entries if isinstance(entry, Checkpoint)]


def check_second_user(site, name):
    """Run another user's job on a node of the running allocation. That user must not reach its files or service."""
    as_other = partial(site.muster_on, name, user=USER + 1, HOME="/tmp/other")
    done = as_other("launch", "--home", "/tmp/other/run", "--", "submit", "job", "--set", "steps=1")
    assert done.returncode == 0, done.stdout + done.stderr
    assert as_other("jobs").returncode != 0
    token = read_token(site.disk(name) / "other/run", "operator")
    refused = as_other("jobs", MUSTER_URL=load_settings(site.shared / "run").url, MUSTER_TOKEN=token)
    assert (refused.returncode, "token" in refused.stderr) == (3, True), refused.stderr


def test_a_job_passes_through_allocations_of_two_three_and_one_nodes(site):
    site.sbatch(1, "ab")
    job = site.wait_for(1, r"submitted job (\w+)")[1]
    site.wait_for(1, r"RUNNING +[1-9]\d*/150 +ranks 2")
    assert {process.uids().real for name in "ab" for process in site.processes(name, "")} == {USER}
    assert not [*site.shared.rglob("*.db-*"), *site.shared.rglob("*.lock")], "NFS supports neither"
    assert {path.stat().st_mode & 0o777 for path in (site.shared / "run", *site.disk("b").glob("muster-*/"))} == {0o700}
    # This job saves so quickly that it could outrun Ray's shutdown, so Ray gets the signal first.
    ray = [each for name in "ab" for each in site.processes(name, "") if each.name() in ("gcs_server", "raylet", "cat")]
    for process in ray:
        process.terminate()
    psutil.wait_procs(ray, timeout=5)
    assert [has_ended(process) for process in ray] == [False] * 7
    site.signal_all("ab", signal.SIGTERM)
    assert site.read_exit_codes(1) == [75, 75], site.read_log("1")
    assert "scontrol requeue 1" in site.read_log("1")
    first = max(list_saved_steps(site, job))
    eventually(lambda: not any(site.processes(name, "") for name in "ab"))
    assert not [path for name in "ab" for path in site.disk(name).glob("muster-*/")]

    site.sbatch(2, "cdb")
    site.wait_for(2, rf"3 ranks .* step {first}\b")
    site.sbatch(3, "ea")
    assert site.read_exit_codes(3) == [3, 3]
    assert re.search(pattern("launch_home_in_use"), site.read_log("3"))
    # SIGKILL comes between a checkpoint and the next copy of the databases.
    [head] = site.processes("c", "api.cli launch")
    head.suspend()
    save = f"from api.client import Client, Path; Client.of_home(Path('run')).checkpoint('{job}')"
    subprocess.run(["bash", site.write_task("c"), sys.executable, "-c", save], check=True)
    eventually(lambda: max(list_saved_steps(site, job)) > first, 60)
    site.signal_all("cdb", signal.SIGKILL)
    assert site.read_exit_codes(2) == [137] * 3
    second = max(list_saved_steps(site, job))

    site.sbatch(4, "e")
    site.wait_for(4, rf"1 rank .* step {second}\b")
    check_second_user(site, "e")
    (site.shared / "held").unlink()
    assert site.read_exit_codes(4) == [0], site.read_log("4")

    status = json.loads(site.muster_on("a", "status", job, "--json").stdout)
    alone = undisturbed(TINY, **LENGTH)
    assert {name: status["result"][name] for name in alone} == alone
    lived = [row for row in status["parts"]["generations"] if row["live_at"]]
    # The ranks of the first allocation save in a generation of their own.
    starts = [(len(row["hosts"]), row["from_step"]) for row in (lived[0], *lived[-2:])]
    assert starts == [(2, 0), (3, first), (1, second)]
    assert (lived[-3]["ended_step"], lived[-3]["outcome"]) == (first, "RESCALE"), "SIGTERM repeats no step"
    assert site.muster_on("a", "export", job, "job.zip").returncode == 0
    assert "weights.safetensors" in zipfile.ZipFile(site.shared / "job.zip").namelist()
