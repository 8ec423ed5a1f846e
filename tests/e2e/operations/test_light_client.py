"""The light client, installed with pip on each supported Python, against a real service."""

import json
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from service.settings import ROOT, load_settings, read_token
from tests.support.datasets.tiny_chat_model import write_chats, write_model
from tests.support.light_client import Laptop

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.cluster]
THIS_PYTHON = "{}.{}".format(*sys.version_info)
OTHERS = sorted({"3.10", "3.11", "3.12", "3.13"} - {THIS_PYTHON})
MAX_BYTES = 100e6
LISTS = (
    "jobs --mine",
    "nodes",
    "whoami",
    "queue",
    "usage",
    "audit",
    "team list",
    "user list",
    "retention show",
    "storage usage",
    "secret list --team default",
    "webhook list --team default",
    "open --print",
    "--help",
)
FULL_ONLY = ("doctor", "local digits", "plan digits --ranks 2", "submit digits --dry-run --graphs")
BATCH = """
import json, sys, muster
from typer.testing import CliRunner
sys.path.insert(0, str(muster.ROOT))
from api.cli.__main__ import app
results = [CliRunner().invoke(app, words, catch_exceptions=False) for words in {commands!r}]
print(json.dumps([(result.exit_code, result.output) for result in results]))
"""
"""Runs many commands in one process, which saves a second of startup for each."""
SDK = """
from importlib.util import find_spec
from muster.client import Client
assert not find_spec("mindspore") and not find_spec("ray")
with Client.from_login() as client:
    print(client.wait({job!r})["result"]["weights_sha256"])
"""


def find_python(version, folder):
    """Return an installed interpreter, or install one into `folder` with micromamba or uv."""
    name = f"python{version}"
    for python in filter(None, [shutil.which(name), *Path.home().glob(f".pyenv/versions/{version}.*/bin/{name}")]):
        if subprocess.run([python, "-c", "import ensurepip"], capture_output=True).returncode == 0:
            return python
    if shutil.which("micromamba"):
        command = ["micromamba", "create", "-qy", "-p", folder / "conda", "-c", "conda-forge", f"python={version}"]
    else:
        uv = Path(sys.executable).with_name("uv")
        command = [uv, "python", "install", "--no-bin", "--install-dir", folder, version]
    subprocess.run(command, check=True)
    return next(folder.glob(f"*/bin/{name}"))


@pytest.fixture(params=[THIS_PYTHON, *(pytest.param(version, marks=pytest.mark.endurance) for version in OTHERS)])
def laptop(request, muster, tmp_path):
    venv = tmp_path / "venv"
    # Installing pip takes seconds, but this Python's pip may be too old to run on a later one.
    shares_pip = request.param == THIS_PYTHON
    options = ["--without-pip"] if shares_pip else []
    subprocess.run([find_python(request.param, tmp_path / "pythons"), "-m", "venv", *options, venv], check=True)
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    python = venv / "bin" / "python"
    pip = [sys.executable, "-m", "pip", "--python", python] if shares_pip else [python, "-m", "pip"]
    subprocess.run([*pip, "install", "--quiet", ROOT / "client"], env=environment, check=True)
    return Laptop(venv, tmp_path)


def test_a_job_from_submission_to_export(laptop, muster, tmp_path, record_property):
    size = sum(path.lstat().st_blocks * 512 for path in laptop.venv.rglob("*"))
    record_property("environment_bytes", size)
    assert size < MAX_BYTES

    laptop.muster("login", load_settings(muster.home).url, stdin=read_token(muster.home, "operator"))
    laptop.muster("example", "digits")
    (tmp_path / "rows.csv").write_text("1,2\n")
    changes = ("--set", "steps=5", "--set", "ranks.initial=1", "--set", "data.rows.csv=../rows.csv")
    followed = laptop.muster("submit", "digits", *changes, "--priority", "high", "--follow")
    job = followed.split()[0]
    weights = muster.client.job(job)["result"]["weights_sha256"]
    assert weights in followed
    assert laptop.python(SDK.format(job=job)).strip() == weights
    assert "priority high" in laptop.muster("status", job)
    assert "loss" in laptop.muster("metrics", job)
    laptop.muster("export", job, "job.zip")
    with zipfile.ZipFile(tmp_path / "job.zip") as archive:
        assert "weights.safetensors" in archive.namelist()
    write_model(tmp_path / "base")
    write_chats(tmp_path / "chats.jsonl")
    preview, _ = json.JSONDecoder().raw_decode(laptop.muster("finetune", "base", "chats.jsonl", "--dry-run", "--json"))
    assert preview["preview"]["sample"]
    expected = dict.fromkeys((f"logs {job}", f"events {job}", f"clone {job} --dry-run", *LISTS), (0, ""))
    expected |= dict.fromkeys(FULL_ONLY, (3, "needs the full installation"))
    expected |= {f"plan {job} --ranks 2": (3, "no cost profile"), f"delete {job} --yes": (0, job)}
    results = json.loads(laptop.python(BATCH.format(commands=list(expected))))
    for (words, (code, text)), (found, output) in zip(expected.items(), results, strict=True):
        assert (found, text in output) == (code, True), f"muster {words}: {output}"
    assert job not in [item["id"] for item in muster.client.jobs()]
