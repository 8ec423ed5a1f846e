"""A real installation moves to S3 and to PostgreSQL, and its paused job resumes."""

import shutil

import pytest

from api.client import Client
from tests.support.e2e.jobs import ONE, undisturbed, wait_step
from tests.support.eventually import eventually
from tests.support.servers.s3_server import ACCESS_KEY, SECRET_KEY, run_moto
from tests.support.service_fixture import TINY, Muster, cli
from workers.common.storage.backends import open_home_storage
from workers.common.storage.checkpoints.lineage import Checkpoint, read_lineage

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.cluster, pytest.mark.postgres]


@pytest.fixture
def home(tmp_path):
    yield tmp_path / "m"
    assert cli(tmp_path / "m", "down").returncode == 0


def run(home, *argv):
    done = cli(home, *argv)
    assert done.returncode == 0, done.stderr


def test_a_paused_job_resumes_on_s3_to_the_same_weights(home, tmp_path, monkeypatch, postgres):
    run(home, "up", "--cpus", "1")
    with Client.of_home(home) as client:
        service = Muster(home, client)
        job = service.submit(ranks=ONE, pace_ms=50, checkpoint={"every_steps": 10, "keep": 1})
        wait_step(service, job, 10)
        client.wish(job, "pause")
        eventually(lambda: client.job(job)["phase"] == "WAITING", 60)
        paused_at = client.job(job)["step"]
    with run_moto() as server:
        with monkeypatch.context() as patch:
            for name, value in server.environment().items():
                patch.setenv(name, value)
            assert "muster down" in cli(home, "storage", "migrate").stderr
            run(home, "down")
            run(home, "storage", "migrate")
        shutil.rmtree(home / "storage")
        run(home, "up", "--database", postgres.empty())
        for name in ("muster.db", "metrics.db"):
            (home / name).unlink()
        with Client.of_home(home) as client:
            client.wish(job, "resume")
            ended = client.wait(job, 240)
            assert ended["result"]["weights_sha256"] == undisturbed(TINY)["weights_sha256"]
            assert client.rows(job, "generations")[-1]["from_step"] == paused_at
            client.export(job, tmp_path / "export.zip")
        storage = open_home_storage(home)
        steps = [entry.step for entry in read_lineage(storage, job) if isinstance(entry, Checkpoint)]
    assert (steps[-1], len(steps) <= 3, (home / "storage").exists()) == (ended["step"], True, False)
    logs = "".join(path.read_text(errors="replace") for path in (home / "logs").glob("*.log"))
    assert (ACCESS_KEY in logs, SECRET_KEY in logs) == (False, False)
