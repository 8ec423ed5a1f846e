"""Muster installs and trains on Python 3.12, and its lock files resolve to wheels on every supported platform."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from service.settings import ROOT
from tests.e2e.operations.test_light_client import find_python
from tests.support.acceptance import run_doctor

pytestmark = pytest.mark.endurance
UV = Path(sys.executable).with_name("uv")


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
@pytest.mark.parametrize("python", ["3.11", "3.12"])
@pytest.mark.parametrize("lock", ["bootstrap.txt", "cann.txt", "compiler.txt", "runtime.txt", "requirements.txt"])
def test_the_lock_is_complete_and_has_wheels(lock, python, machine, tmp_path):
    """With --require-hashes, a dependency that only this platform has fails too."""
    target = ["--python-version", python, "--python-platform", f"{machine}-manylinux_2_28", "--target", tmp_path]
    options = ["--quiet", "--dry-run", "--require-hashes", "--only-binary", ":all:", "--python", sys.executable]
    subprocess.run([UV, "pip", "install", *options, *target, "-r", ROOT / "deploy" / lock], check=True)


@pytest.fixture
def python312(tmp_path):
    """The interpreter of an environment with the package and its newest allowed dependencies."""
    venv = tmp_path / "venv"
    subprocess.run([find_python("3.12", tmp_path / "pythons"), "-m", "venv", "--without-pip", venv], check=True)
    subprocess.run([UV, "pip", "install", "--quiet", "--python", venv / "bin" / "python", ROOT], check=True)
    yield venv / "bin" / "python"
    shutil.rmtree(venv)


@pytest.mark.ray
@pytest.mark.mindspore
def test_python_3_12_trains_to_the_same_weights(python312, tmp_path):
    installed = [python312.with_name("muster")]
    whole = run_doctor(tmp_path / "whole", "--device cpu --check one_rank --check kill --check script", installed)
    # The service and its ranks run on different versions.
    mixed = run_doctor(tmp_path / "mixed", f"--device cpu --check one_rank --python {sys.executable}", installed)
    assert (whole.code, mixed.code) == (0, 0), whole.report + mixed.report
    assert "Python 3.12" in whole.rows["python"][1]
    assert whole.rows["one_rank"] == mixed.rows["one_rank"]
