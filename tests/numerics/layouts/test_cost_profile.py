"""Cost profiles of programs, and the layouts that they allow."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from service.settings import ROOT
from tests.support.ranks.runs import SPREAD
from workers.common.messages.reason import Reason

pytestmark = [pytest.mark.mindspore]


def plan(folder: Path, *argv: str, cwd: Path = ROOT) -> subprocess.CompletedProcess[str]:
    """Run `muster plan`."""
    command = [sys.executable, "-P", "-m", "api.cli", "plan", str(folder), *argv]
    env = os.environ | {"PYTHONPATH": str(ROOT)}
    return subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, check=False, timeout=300)


@pytest.mark.endurance
def test_a_plan_names_each_layout_with_its_time_and_memory(tmp_path: Path) -> None:
    folder = shutil.copytree(SPREAD, tmp_path / "job")
    (folder / "workers.py").write_text("")  # must not shadow Muster's package
    ended = plan(folder, "--ranks", "4", "--memory", "1MB", "--json", cwd=folder)
    assert ended.returncode == 0, ended.stderr
    found = json.loads(ended.stdout)
    layouts = {(each["tensor"], each["stages"], each["copies"]) for each in found if each["schedule"] == "1f1b"}
    assert layouts == {(1, 1, 4), (1, 2, 2), (2, 1, 2), (2, 2, 1)}, "it has two parts, and three cells"
    assert all(each["seconds"] > 0 and each["memory"] > 100 << 20 and not each["fits"] for each in found)


@pytest.mark.endurance
def test_pacing_is_counted_once() -> None:
    ended = plan(SPREAD, "--ranks", "1", "--set", "shards=1", "--set", "pace_ms=3000", "--json")
    assert ended.returncode == 0, ended.stderr
    assert 3 < json.loads(ended.stdout)[0]["seconds"] < 6


@pytest.mark.endurance
def test_network_with_a_fixed_batch_size_is_profiled() -> None:
    ended = plan(ROOT / "tests" / "programs" / "cells", "--ranks", "1", "--set", "params.case=full", "--json")
    assert ended.returncode == 0, ended.stderr
    assert json.loads(ended.stdout)[0]["memory"] > 100 << 20


def test_build_failure_is_reported() -> None:
    ended = plan(SPREAD, "--ranks", "2", "--set", "program=program:nothing")
    assert (ended.returncode, ended.stderr) == (
        3,
        f"error: {Reason.of('refused_function', module=repr('program'), function=repr('nothing'))}\n",
    )
