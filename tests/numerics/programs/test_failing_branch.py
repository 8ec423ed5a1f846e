"""A compile error inside a branch on a tensor's value is an exception, and does not abort the process."""

import os
import subprocess
import sys

import pytest

from service.settings import ROOT

pytestmark = [pytest.mark.mindspore]


def test_a_compile_error_in_a_branch_does_not_abort(tmp_path):
    command = [sys.executable, "-m", "tests.numerics.programs.failing_branch", "compile_block", "compile_network"]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr[-2000:]
    assert result.stdout.splitlines() == ["compile_block True"] * 2 + ["compile_network True"] * 2
    assert "Exception ignored" not in result.stderr  # ctypes only prints an error in a callback
