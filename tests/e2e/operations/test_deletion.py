"""Deleting a job on a real service, while a job that started from it is paused."""

import zipfile

import pytest

from api.client import MusterError
from tests.support.e2e.jobs import ONE, closed
from tests.support.eventually import eventually

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]


def test_a_paused_job_outlives_its_deleted_source(muster, tmp_path):
    client = muster.client
    source = muster.submit(ranks=ONE, checkpoint={"every_steps": 10, "keep": 9}, track=["tensorboard"])
    undisturbed = client.wait(source, 120)["result"]
    with closed(muster):
        child = client.clone(source, {"start_from": {"job": source, "step": 10}, "track": None})["id"]
        client.wish(child, "pause")
        assert source in [job["id"] for job in client.storage_usage(limit=1000)["jobs"]]
        eventually(lambda: list(muster.home.glob(f"tensorboard/*-{source}/events*")), 60)
        client.delete(source)
        eventually(lambda: not [*muster.home.glob(f"storage/jobs/{source}"), *muster.home.glob(f"*/*-{source}")], 30)
    with pytest.raises(MusterError) as refused:
        client.job(source)
    assert refused.value.status == 404
    client.wish(child, "resume")
    result = client.wait(child, 120)["result"]
    assert client.rows(child, "generations")[0]["from_step"] == 10
    for name in ("weights_sha256", "ledger", "samples"):
        assert result[name] == undisturbed[name]
    client.export(child, tmp_path / "child.zip")
    assert "weights.safetensors" in zipfile.ZipFile(tmp_path / "child.zip").namelist()
