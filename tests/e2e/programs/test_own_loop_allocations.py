"""An unmodified own loop in consecutive allocations of `muster launch` on one machine."""

import json
import os
import re
import shutil
import subprocess
import sys
import zipfile

import pytest
from safetensors.numpy import load

from service.settings import ROOT
from tests.support.eventually import eventually
from tests.support.messages import pattern
from tests.support.service_fixture import invoke

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
SCRIPT = ROOT / "tests/programs/scripts/own_loop/train.py"
TIMEOUT_SECONDS = 300


def launch(project, home, flag):
    """Run one allocation, and return its output. While `flag` exists, send SIGTERM after the script's next epoch."""
    log = home.with_name("launch.log")
    command = [
        sys.executable,
        "-m",
        "api.cli",
        "launch",
        "--home",
        home,
        "--cpus",
        "1",
        "--",
        "run",
        "train.py",
        flag.with_suffix(""),
    ]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "COLUMNS": "300"}
    with (
        log.open("w") as file,
        subprocess.Popen(command, cwd=project, env=environment, stdout=file, stderr=file) as head,
    ):
        try:
            eventually(
                lambda: head.poll() is not None or (flag.exists() and "EPOCH" in log.read_text()), TIMEOUT_SECONDS
            )
        finally:
            head.terminate()
    assert head.returncode == (os.EX_TEMPFAIL if flag.exists() else 0), log.read_text()
    return log.read_text()


def test_an_own_loop_passes_through_three_allocations_with_the_weights_and_files_of_plain_python(tmp_path):
    project, plain = (shutil.copytree(SCRIPT.parent, tmp_path / name) for name in ("project", "plain"))
    home = tmp_path / "home"
    flag = tmp_path / "pace.slow"
    expected = subprocess.check_output([sys.executable, "train.py", flag.with_suffix("")], cwd=plain, text=True)

    flag.touch()
    outputs = [launch(project, home, flag) for _ in range(2)]
    steps = [int(re.search(r"continues from its checkpoint of step (\d+)", text)[1]) for text in outputs]
    assert 0 < steps[0] < steps[1]
    job = re.search(r"submitted job (\w+)", outputs[0])[1]
    assert re.search(pattern("resume_from_own_loop"), invoke(home, "clone", job, "--resume").stderr)
    assert invoke(home, "export", job, str(tmp_path / "stopped.zip")).returncode == 0
    flag.unlink()
    outputs.append(launch(project, home, flag))

    printed = re.compile(r"^(?:EPOCH|WEIGHTS) \w+", re.MULTILINE)
    lines = printed.findall("".join(outputs))
    assert lines.count("EPOCH 0") == 1
    assert [*dict.fromkeys(lines)] == printed.findall(expected)  # the steps after a checkpoint may end an epoch again
    assert json.loads(invoke(home, "status", job, "--json").stdout)["step"] == 320
    assert invoke(home, "export", job, str(tmp_path / "finished.zip")).returncode == 0
    with zipfile.ZipFile(tmp_path / "stopped.zip") as stopped, zipfile.ZipFile(tmp_path / "finished.zip") as finished:
        assert finished.read("files/losses.txt") == (plain / "losses.txt").read_bytes()
        for archive in (stopped, finished):
            assert sorted(load(archive.read("weights.safetensors"))) == ["0.bias", "0.weight", "2.bias", "2.weight"]
