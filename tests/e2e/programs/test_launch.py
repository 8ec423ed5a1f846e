"""Projects launched by their usual command lines produce the weights of plain Python."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from service.settings import ROOT
from tests.support.messages import pattern
from tests.support.service_fixture import cli

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
PROJECT = ROOT / "tests/programs/scripts/project"
ARGUMENTS = ["-m", "two words"]


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    folder = shutil.copytree(PROJECT, tmp_path_factory.mktemp("plain") / "project")
    command = [sys.executable, "-m", "pkg.train", *ARGUMENTS]
    output = subprocess.check_output(command, cwd=folder, env=os.environ | {"PYTHONPATH": "src:."}, text=True)
    return next(line for line in output.splitlines() if line.startswith("RESULT"))


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "command",
    [
        "--set environment.PYTHONPATH=src -m pkg.train",
        "PYTHONPATH=src python -u tools/train.py",
        pytest.param("PYTHONPATH=src msrun --worker_num=2 python -m pkg.train", marks=pytest.mark.endurance),
    ],
)
def test_command_matches_plain_python(muster, expected, monkeypatch, command):
    monkeypatch.chdir(PROJECT)
    ended = cli(muster.home, "run", *command.split(), *ARGUMENTS)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert expected in ended.stdout


@pytest.mark.endurance
def test_missing_module_and_shadowed_library_are_named(muster, tmp_path):
    (tmp_path / "src").mkdir()
    (tmp_path / "src/numpy.py").touch()
    for command, problem in {
        "-m pkg.x": pattern("refused_module", name="pkg.x"),
        "PYTHONPATH=src -m x": pattern("heard_shadowed_library", name="numpy"),
    }.items():
        ended = muster.client.wait(muster.client.submit({"name": "x", "script": command}, tmp_path)["id"], 200)
        assert re.search(problem, ended["reason"])
        assert ended["generation"] == 1
