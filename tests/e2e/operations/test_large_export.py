"""The API and the SDK, served in one process, export tensors of 400 MB in bounded memory."""

import re
import shutil
import zipfile
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from api.client import Client
from tests.support.e2e.served import NAME, served
from workers.common.storage.checkpoints.checkpoint import Save, Saver
from workers.weights.huggingface.declaration import HuggingFace
from workers.weights.huggingface.metadata import resolve_metadata

ROWS = 50_001
COLUMNS = 2000


def read_peak_bytes():
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])


def save_weights(bench, count):
    """Save one whole tensor, and others in two slices along the second axis."""
    job = bench.submit().json()["id"]
    whole = np.zeros((ROWS, COLUMNS), np.float32)
    state = {"w0": whole}
    origins = {"w0": {"name": "w0"}}
    for name in (f"w{index}" for index in range(1, count)):
        for offset in (0, COLUMNS // 2):
            state[f"{name}.{offset}"] = whole.reshape(2, ROWS, -1)[0]
            position = {"name": name, "shape": whole.shape, "axis": 1, "offset": offset}
            origins[f"{name}.{offset}"] = {"name": name, "slice": position}
    saver = Saver(bench.storage, lambda *_: None)
    saver.begin(Save(job, 4, 1, 0, 1, {}, origins=origins, stable=frozenset(state)), state)
    saver.wait()
    return job


@pytest.mark.endurance
@pytest.mark.parametrize(("count", "form"), [(2, "safetensors"), (2, "zip with ckpt"), (17, "zip")])
def test_an_export_grows_the_process_by_at_most_200_mb(count, form, tmp_path, request):
    request.addfinalizer(lambda: shutil.rmtree(tmp_path))
    target = tmp_path / "export"
    with served(tmp_path) as (bench, url), Client(url.replace(NAME, "127.0.0.1"), "u" * 64) as client:
        client._http.headers["host"] = bench.host
        job = save_weights(bench, count)
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        before = read_peak_bytes()
        if form == "safetensors":
            client.weights(job, target)
            sizes = [target.stat().st_size]
        else:
            client.export(job, target, ckpt="ckpt" in form)
            with zipfile.ZipFile(target) as archive:
                sizes = [item.file_size for item in archive.infolist() if item.filename.startswith("weights.")]
        growth = read_peak_bytes() - before
    assert growth <= 200e6
    assert sizes == pytest.approx([4 * ROWS * COLUMNS * count] * (1 + ("ckpt" in form)), rel=1e-4)


@pytest.mark.endurance
def test_merging_lora_grows_the_process_by_at_most_200_mb(tmp_path, request):
    request.addfinalizer(lambda: shutil.rmtree(tmp_path))
    (tmp_path / "config.json").write_text("{}")
    shapes = {"q.weight": (ROWS, COLUMNS), "q.lora_A.weight": (8, COLUMNS), "q.lora_B.weight": (ROWS, 8)}
    with served(tmp_path) as (bench, url), Client(url.replace(NAME, "127.0.0.1"), "u" * 64) as client:
        client._http.headers["host"] = bench.host
        job = bench.submit().json()["id"]
        state = {name: np.ones(shape, np.float32) for name, shape in shapes.items()}
        saver = Saver(bench.storage, lambda *_: None)
        saver.begin(Save(job, 4, 1, 0, 1, {}, stable=frozenset(state)), state)
        saver.wait()
        resolve_metadata(HuggingFace(tmp_path, lora_alpha=2), shapes, ()).store(bench.storage, job)
        Path("/proc/self/clear_refs").write_text("5")
        before = read_peak_bytes()
        client.export_model(job, tmp_path / "model")
        assert read_peak_bytes() - before <= 200e6
    assert (load_file(tmp_path / "model" / "model.safetensors")["q.weight"] == 3).all()
