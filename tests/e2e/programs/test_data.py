"""Uploads, the data cache and prefetching on a real service."""

import zipfile

import numpy as np
import pytest

from service.settings import ROOT
from tests.support.e2e.jobs import kill_in, undisturbed
from tests.support.ranks.runs import train
from tests.support.service_fixture import invoke
from workers.common.jobfolder.bundle import MAX_BYTES
from workers.common.wire.activity import Activity

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
LOADER = ROOT / "tests" / "programs" / "loader"


@pytest.fixture
def data(tmp_path):
    (tmp_path / "parts" / "深").mkdir(parents=True)
    for seed, name in enumerate(("first", "parts/a.bin", "parts/深/b.bin")):
        (tmp_path / name).write_bytes(np.random.default_rng(seed).bytes(100))
    return {"head.bin": str(tmp_path / "first"), "parts": str(tmp_path / "parts")}


def test_uploaded_cached_and_prefetched_data_gives_the_local_hash_after_a_kill(muster, data):
    job = muster.submit(LOADER, data=data, ranks={"initial": 2, "min": 1}, pace_ms=10)
    kill_in(muster, job, Activity.COMPUTE, 12)
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    expected = undisturbed(LOADER, data=data, params={"prefetch": False})
    assert {name: ended["result"][name] for name in expected} == expected
    assert sum(point["value"] for point in muster.client.rows(job, "metrics", name="prefetched")) > 10


def test_script_reads_a_folder_beyond_the_bundle_limit_and_exports_only_its_output(muster, tmp_path):
    with (tmp_path / "large.bin").open("wb") as file:
        file.truncate(MAX_BYTES + 1)
    (tmp_path / "train.py").write_text("open('size', 'w').write(str(len(open('large.bin', 'r+b').read())))")
    submitted = invoke(muster.home, "run", "--detach", str(tmp_path / "train.py"))
    assert "uploading large.bin" in submitted.stderr
    ended = muster.client.wait(submitted.stdout.strip(), 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    muster.client.export(ended["id"], tmp_path / "export.zip")
    with zipfile.ZipFile(tmp_path / "export.zip") as archive:
        assert archive.read("files/size") == str(MAX_BYTES + 1).encode()
        assert "files/large.bin" not in archive.namelist()


@pytest.mark.endurance
@pytest.mark.parametrize("execution", ["blocks", "eager"])
def test_prefetching_pipeline_keeps_weights_and_metrics(execution, data, tmp_path):
    plain = train(LOADER, 1, tmp_path / "plain", data=data, execution=execution, params={"prefetch": False})
    staged = train(LOADER, 2, tmp_path / "staged", data=data, execution=execution, layout={"stages": 2})

    def read_metric(run, name):
        return {record.step: record.value for record in run.records if record.name == name}

    assert staged.result.weights_sha256 == plain.result.weights_sha256
    assert read_metric(staged, "drawn") == read_metric(plain, "drawn")
    assert sum(read_metric(staged, "prefetched").values()) > 10
