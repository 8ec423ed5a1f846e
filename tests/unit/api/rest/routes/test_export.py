"""Weight downloads and archives: slices, several networks, and checkpoints of earlier releases."""

import io
import zipfile

import numpy as np
import pytest

from api.rest.routes import export as routes
from service.settings import ROOT
from service.store.engine import writing
from service.store.telemetry.points import add_points
from tests.migrations.kept import extract_tar
from tests.support.api.ended_jobs import write_lines
from tests.support.messages import has_code
from workers.common.storage.checkpoints.checkpoint import Save, Saver
from workers.common.storage.checkpoints.lineage import branch
from workers.common.storage.checkpoints.tensors import unpack
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage

WHOLE = np.arange(15, dtype=np.float16).reshape(3, 5)


def save(bench, tensors, head=None, origins=None):
    job = bench.submit().json()["id"]
    saver = Saver(bench.storage, lambda *_: None)
    saver.begin(Save(job, 4, 1, 0, 1, head or {}, origins=origins), tensors)
    saver.wait()
    return job


def number(*keys):
    return {key: np.array([index]) for index, key in enumerate(keys)}


def to_lists(data):
    return {name: value.tolist() for name, value in unpack(data).items()}


def export(bench, job, **query):
    archive = zipfile.ZipFile(io.BytesIO(bench.user.get(f"/v1/jobs/{job}/export", params=query).content))
    names = [name for name in archive.namelist() if name.endswith(".safetensors")]
    return {name.removesuffix(".safetensors"): to_lists(archive.read(name)) for name in names}


def slice_at(offset):
    return {"name": "fc/w", "slice": {"name": "fc/w", "shape": [3, 5], "axis": 1, "offset": offset}}


def test_slices_are_merged_and_the_loss_has_its_own_file(bench):
    tensors = {"fc/w.0": WHOLE[:, :2], "fc/w.2": WHOLE[:, 2:]} | number("loss.t", "optimizer/global_step")
    origins = {"fc/w.0": slice_at(0), "fc/w.2": slice_at(2), "loss.t": {"name": "t", "cell": "loss"}}
    job = save(bench, tensors, origins=origins)
    assert export(bench, job) == {"weights": {"fc/w": WHOLE.tolist()}, "loss": {"t": [0]}}
    assert to_lists(bench.user.get(f"/v1/jobs/{job}/weights").content) == {"fc/w": WHOLE.tolist()}
    assert export(bench, job, raw=True)["weights"].keys() == origins.keys()


def test_the_archive_has_the_whole_log_and_metrics_that_are_safe_in_a_spreadsheet(bench, monkeypatch):
    monkeypatch.setattr(routes, "LOG_PAGE", 2)
    job = bench.submit().json()["id"]
    texts = ["a", "损失", "c", "d", "e"]
    write_lines(bench, job, *texts)
    values = enumerate([-1.5, np.inf, -np.inf, None])
    rows = [{"name": "=1+1", "step": step, "value": value, "generation": 1, "at": None} for step, value in values]
    with writing(bench.bulk_engine) as connection:
        add_points(connection, job, rows)
    archive = zipfile.ZipFile(io.BytesIO(bench.user.get(f"/v1/jobs/{job}/export").content))
    lines = [f"2026-01-01T00:00:00.000+00:00 1/?  {text}" for text in texts]
    assert archive.read("logs.txt").decode().splitlines() == lines
    cells = [f"'=1+1,{step},{text},1" for step, text in enumerate(["-1.5", "inf", "-inf", "nan"])]
    assert archive.read("metrics.csv").decode().splitlines() == ["name,step,value,generation", *cells]


def test_a_missing_slice_is_reported(bench):
    job = save(bench, {"fc/w.0": WHOLE[:, :2]}, origins={"fc/w.0": slice_at(0)})
    assert has_code(bench.user.get(f"/v1/jobs/{job}/weights").json()["detail"], "export_missing_slices", name="fc/w")


def test_each_network_of_a_script_is_complete(bench):
    networks = [{"body": "body", "head": "head"}, {"body": "body", "head": "3/head"}]
    job = save(bench, number("body", "head", "3/head"), {"networks": networks, "main_network": 1})
    first = {"body": [0], "head": [1]}
    assert export(bench, job) == {"weights": {"body": [0], "head": [2]}, "networks/0": first}
    assert to_lists(bench.user.get(f"/v1/jobs/{job}/weights?network=0").content) == first
    assert "numbered 0 to 1" in bench.user.get(f"/v1/jobs/{job}/weights?network=2").json()["detail"]


@pytest.mark.parametrize(
    ("trainings", "keys", "expected"),
    [
        (
            [{}, {}],
            "w 3/w 1/global_step 1/moment1.w 2/scale_sense 4/global_step 5/scale_sense rank-1/3/w",
            {"weights": {"w": [1]}, "networks/0": {"w": [0]}},
        ),
        ([{}, {}], "w 1/global_step 2/scale_sense 3/global_step 4/scale_sense", {"weights": {"w": [0]}}),
        (
            [{}, {}],
            "w 3/v 1/global_step 4/global_step 4/m.w",
            {"weights": {"w": [0], "v": [1]}, "networks/0": {"w": [0]}},
        ),
        ([], "w 1/w 2/global_step 3/global_step", {"weights": {"w": [0]}, "networks/1": {"w": [1]}}),
    ],
    ids=["teacher and student", "one network with two optimizers", "shared backbone", "custom loop"],
)
def test_networks_are_found_in_a_legacy_script_checkpoint(bench, trainings, keys, expected):
    assert export(bench, save(bench, number(*keys.split()), {"trainings": trainings})) == expected


def test_numbered_parameters_in_a_legacy_checkpoint_are_not_merged(bench):
    tensors = number("gate.0", "gate.1", "bias.0", "bias.1") | {"weight.0": WHOLE, "weight.1": WHOLE}
    assert export(bench, save(bench, tensors))["weights"].keys() == tensors.keys()


@pytest.mark.parametrize(
    ("run", "reason"),
    [
        ("square_no_bias-1", "does not record the axis"),
        ("inner_norm-2", "diverged in training"),
        ("tied-1", "diverged in training"),
    ],
)
def test_an_ambiguous_legacy_checkpoint_is_refused_with_a_remedy(bench, run, reason, tmp_path):
    job = bench.submit().json()["id"]
    extract_tar(ROOT / "tests" / "migrations" / "6bc8056" / "sliced.tar.gz", tmp_path)
    old = FolderStorage(tmp_path / run / "storage")
    for key in old.list("jobs/local"):
        bench.storage.put(key, old.read(key))
    branch(bench.storage, find(old, "local", None), job)
    for route in ("weights", "export"):
        answer = bench.user.get(f"/v1/jobs/{job}/{route}")
        assert answer.status_code == 409
        assert reason in answer.json()["detail"]
        assert "--raw" in answer.json()["detail"]
    assert export(bench, job, raw=True)["weights"]


def test_entries_are_deflated_and_use_zip64_only_if_they_are_large(bench, monkeypatch):
    """Java's ZipInputStream refuses a data descriptor after stored data, and a ZIP64 one after a small file."""
    job = save(bench, {"w": np.zeros(10_000), "optimizer/moment": np.zeros(50_000)})
    write_lines(bench, job, *["x"] * 2000)
    for limit, large in ((200_000, set()), (50_000, {"weights.safetensors", "weights.ckpt", "logs.txt"})):
        monkeypatch.setattr(zipfile, "ZIP64_LIMIT", limit)
        data = bench.user.get(f"/v1/jobs/{job}/export?ckpt=true").content
        archive = zipfile.ZipFile(io.BytesIO(data))
        assert (archive.testzip(), {item.compress_type for item in archive.infolist()}) == (
            None,
            {zipfile.ZIP_DEFLATED},
        )
        assert {item.filename for item in archive.infolist() if data[item.header_offset + 4] == 45} == large
        assert archive.getinfo("weights.safetensors").compress_size > 80_000, "no time is spent on compression"
