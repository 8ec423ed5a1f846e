"""An export fails if the weights or output files that it should contain are lost or damaged."""

import shutil
import zipfile

import httpx
import numpy as np
import pytest
import sqlalchemy as sa
from typer.testing import CliRunner

from api.cli import read
from api.cli.__main__ import app
from api.client import Client, MusterError, NotReachable
from service.store import tables as t
from tests.support.api.ended_jobs import end, execute, submit
from workers.common.storage.checkpoints.checkpoint import Save, Saver
from workers.common.storage.checkpoints.lineage import abandon, files_folder, key, save_folder

pytestmark = pytest.mark.slow
RESULT = {"steps": 8, "samples": 8, "evaluation": {}, "weights_sha256": "a" * 64, "ledger": "", "checkpoint": 2}


def save_steps(bench, *steps, size=100):
    job = submit(bench)
    saver = Saver(bench.storage, lambda *_: None)
    for number, step in enumerate(steps, 1):
        saver.begin(Save(job, step, 1, 0, 1, {}), {"w": np.full(size, step, np.float32)})
        saver.wait()
        execute(bench, sa.insert(t.checkpoints).values(job=job, number=number, step=step, generation=1, at=bench.now))
    return job


def find_shard(bench, job, step):
    return next(bench.storage.place(save_folder(job, step, 1)).glob("*.safetensors"))


def damage(path):
    path.write_bytes(path.read_bytes()[:-1] + b"x")


@pytest.fixture
def client(bench, monkeypatch):
    client = Client("http://muster", "t")
    client._http = bench.user
    client.close = lambda: None
    monkeypatch.setattr(read, "connect", lambda: client)
    return client


def test_the_latest_checkpoint_is_never_replaced_by_an_older_one(bench, client, tmp_path):
    job = save_steps(bench, 4, 8)
    target = tmp_path / "job.zip"
    shard = find_shard(bench, job, 8)
    manifest = key(job, 2)
    for lose, cause in (
        (lambda: damage(shard), "damaged"),
        (shard.unlink, shard.name),
        (lambda: bench.storage.delete(manifest), manifest),
        (lambda: bench.storage.put(manifest, b"{"), manifest),
    ):
        lose()
        for download in (client.export, client.weights):
            with pytest.raises(MusterError, match=f"{cause}.*--no-weights") as raised:
                download(job, target)
            assert (raised.value.status, target.exists()) == (409, False)
    assert client.export(job, target, checkpoint=4)


@pytest.mark.parametrize("evidence", ["rows", "result"])
def test_a_job_without_its_files_exports_only_its_records_on_request(bench, client, tmp_path, evidence):
    job = save_steps(bench, 4) if evidence == "rows" else end(bench, submit(bench), "SUCCEEDED", result=RESULT)
    abandon(bench.storage, job)
    line = ["export", job, str(target := tmp_path / "job.zip")]
    failed = CliRunner().invoke(app, line)
    assert (failed.exit_code != 0, "--no-weights" in failed.output, target.exists()) == (True, True, False)
    assert CliRunner().invoke(app, [*line, "--no-weights"]).output == f"{target}\n"
    assert "job.json" in zipfile.ZipFile(target).namelist()
    assert bench.user.get(f"/v1/jobs/{job}/export?weights=false&ckpt=true").status_code == 409


def test_the_cli_warns_if_the_job_has_saved_nothing(bench, client, tmp_path):
    done = CliRunner().invoke(app, ["export", submit(bench), str(tmp_path / "job.zip")])
    assert (done.exit_code, "has no weights" in done.output) == (0, True)


def test_lost_output_files_fail_the_export(bench, client, tmp_path):
    job = submit(bench)
    target = tmp_path / "job.zip"
    end(
        bench,
        job,
        "SUCCEEDED",
        result=RESULT | {"checkpoint": 0},
        spec=bench.backend.queries.job(job)["spec"] | {"script": "train.py"},
    )
    (place := bench.storage.place(files_folder(job))).mkdir(parents=True)
    client.export(job, target)
    shutil.rmtree(place)
    with pytest.raises(MusterError, match="--no-files"):
        client.export(job, target)
    client.export(job, target, files=False)


def test_a_failed_download_through_a_link_leaves_no_partial_file(tmp_path):
    def send():
        yield bytes(100_000)
        raise httpx.ReadError("reset")

    (link := tmp_path / "link").symlink_to(tmp_path / "file")
    with Client("http://muster", "t") as client:
        transport = httpx.MockTransport(lambda _: httpx.Response(200, content=send()))
        client._http = httpx.Client(base_url="http://muster", transport=transport)
        with pytest.raises(NotReachable):
            client.weights("j", link)
    assert link.stat().st_size == 0
