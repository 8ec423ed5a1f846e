"""Jobs on a real S3 server behind a fault proxy: training outlasts outages, and scripts keep their files."""

import time
import zipfile

import pytest

from api.client import Client, of_script
from service.settings import load_settings
from tests.e2e.programs.test_scripts import OFTEN, SCRIPTS, lines, run, strike_last
from tests.support.checkpoint_files import why_broken
from tests.support.e2e.jobs import held, undisturbed, wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.messages import has_code
from tests.support.servers.s3_server import FaultProxy, run_seaweedfs
from tests.support.service_fixture import TINY, Muster, cli
from workers.common.storage.backends import open_storage
from workers.common.storage.checkpoints.lineage import Checkpoint, read_lineage

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.endurance]
OUTAGE_SECONDS = 120


@pytest.fixture(scope="module")
def proxy(tmp_path_factory):
    with run_seaweedfs(tmp_path_factory.mktemp("s3")) as server, FaultProxy(server) as made:
        yield made


@pytest.fixture(scope="module")
def service(proxy, tmp_path_factory):
    home = tmp_path_factory.mktemp("home") / "m"
    with pytest.MonkeyPatch.context() as patch:
        for name, value in proxy.environment().items():
            patch.setenv(name, value)
        up = cli(home, "up", "--cpus", "4")
    assert up.returncode == 0, up.stderr
    client = Client.of_home(home)
    yield Muster(home, client)
    proxy.fault = None
    client.close()
    assert cli(home, "down").returncode == 0


def is_delayed(service, job):
    return has_code(service.client.job(job)["reason"], "checkpoints_delayed")


def last_saved(service, job):
    return max((row["step"] for row in service.client.rows(job, "checkpoints")), default=0)


def wait_for_new_checkpoint(service, job):
    step = service.client.job(job)["step"]
    eventually(lambda: last_saved(service, job) > step and not is_delayed(service, job), 30)


def test_jobs_train_through_every_fault_and_finish_after_the_outage(service, proxy, tmp_path):
    client = service.client
    limits = {"step": 6}  # a blocked save would count as a hang after 60 s
    job = service.submit(params=held(tmp_path, 0.01), epochs=500, limits=limits, ranks={"initial": 2, "max": 2})
    wait_step(service, job, 20)
    proxy.fault = "lose_put_response"
    wait_for_new_checkpoint(service, job)
    for fault in ("slow", "503"):
        proxy.fault = fault
        eventually(lambda: is_delayed(service, job), 30)
        wait_step(service, job, client.job(job)["step"] + 30)
        proxy.fault = None
        wait_for_new_checkpoint(service, job)
    script = run(service, "callbacks/train.py", "15", "0.1", checkpoint=OFTEN, limits=limits)
    wait_step(service, script, 20)
    proxy.fault = "down"
    began = time.monotonic()
    (tmp_path / "held").unlink()
    wait_step(service, job, 2000)
    wait_step(service, script, 300)
    expected = undisturbed(TINY, epochs=500)["weights_sha256"]
    eventually(lambda: time.monotonic() - began > OUTAGE_SECONDS, OUTAGE_SECONDS)
    assert [is_delayed(service, each) for each in (job, script)] == [True, True]
    proxy.fault = None
    ended = [client.wait(each, 120) for each in (job, script)]
    assert [(each["phase"], each["faults"], each["generation"]) for each in ended] == [("SUCCEEDED", 0, 1)] * 2
    assert ended[0]["result"]["weights_sha256"] == expected
    plain = client.wait(run(service, "callbacks/train.py", "15", "0"), 240)
    assert ended[1]["result"]["weights_sha256"] == plain["result"]["weights_sha256"] != ""
    storage = open_storage(proxy.upstream.config().url, proxy.upstream.config())
    saved = [entry for each in (job, script) for entry in read_lineage(storage, each) if isinstance(entry, Checkpoint)]
    assert {why_broken(storage, entry) for entry in saved} == {None}


def test_a_rank_is_lost_and_replaced_across_an_outage(service, proxy, tmp_path):
    client = service.client
    ranks = {"initial": 2, "min": 1, "max": 2}
    job = service.submit(params=held(tmp_path, 0.01), epochs=500, ranks=ranks)
    wait_step(service, job, 15)
    proxy.fault = "stalled"
    eventually(lambda: is_delayed(service, job), 30)
    strike_last(service, job)
    wait_step(service, job, client.job(job)["step"] + 30)
    assert is_delayed(service, job)
    proxy.fault = None
    wait_ranks(service, job, 2)
    wait_for_new_checkpoint(service, job)
    (tmp_path / "held").unlink()
    ended = client.wait(job, 240)
    assert ended["result"]["weights_sha256"] == undisturbed(TINY, epochs=500)["weights_sha256"]
    assert (ended["faults"], "JOIN_FAILED" in service.kinds(job)) == (1, False)


def test_a_paused_script_gets_its_own_checkpoints_and_its_data_back(service, tmp_path):
    client = service.client
    (tmp_path / "input.txt").write_text("uploaded")
    spec, folder = of_script(SCRIPTS / "functional/train.py", ["--epochs", "25", "--pause", "0.05"], 2, None)
    job = client.submit(spec | {"data": client.upload_data({"input.txt": tmp_path / "input.txt"})}, folder)["id"]
    wait_step(service, job, 20)
    workspace = load_settings(service.home).scratch / "workspaces" / "jobs" / job
    client.wish(job, "pause")
    eventually(lambda: client.job(job)["phase"] == "WAITING" and not workspace.exists(), 30)
    client.wish(job, "resume")
    eventually(lambda: lines(service, job, "go on from ckpt/net-"), 120)
    assert (workspace / "files" / "input.txt").read_text() == "uploaded"
    ended = client.wait(job, 240)
    assert (ended["phase"], ended["faults"]) == ("SUCCEEDED", 0)
    client.export(job, tmp_path / "job.zip")
    with zipfile.ZipFile(tmp_path / "job.zip") as archive:
        files = {name for name in archive.namelist() if name.startswith("files/")}
    assert files == {f"files/ckpt/net-{epoch}.ckpt" for epoch in range(25)}
