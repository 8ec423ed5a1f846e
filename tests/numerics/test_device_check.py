"""The device self-test of `muster doctor`, run on the CPU."""

import os
import subprocess
import sys
from typing import NoReturn

import pytest

from service.settings import ROOT
from tests.messages import has_code
from workers.compute.checks import determinism as repeating
from workers.compute.checks.operator_cases import Case

pytestmark = pytest.mark.mindspore


def asked(device: str, *argv: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "api.cli", "doctor", "--device", device, *argv]
    return subprocess.run(command, capture_output=True, text=True, cwd=ROOT, env=os.environ | {"COLUMNS": "250"})


def test_check_covers_operators_transfers_and_a_job() -> None:
    ended = asked("cpu", "--operator", "matmul", "--operator", "Adam", "--operator", "Lamb")
    assert ended.returncode == 0, ended.stdout + ended.stderr
    rows = [line.strip().split(maxsplit=2) for line in ended.stdout.splitlines()[1:]]
    lines = {name: text for _, name, text in rows}
    assert lines["device"].startswith("CPU ")
    assert "GB/s, device to host" in lines["transfer"]
    assert lines["matmul"] == lines["Adam"] == "deterministic"
    assert "identical weights" in lines["job"]
    assert lines["Lamb"].startswith("skipped")
    assert {state: name for state, name, _ in rows if state != "ok"} == {"-": "Lamb"}


def test_failure_is_not_reported_as_a_missing_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    def fails(case: Case, calls: int) -> NoReturn:
        raise RuntimeError("Launch kernel failed: MatMul")

    monkeypatch.setattr(repeating, "run_operator", fails)
    assert list(repeating.check_determinism(["matmul"])) == [("matmul", False, "failed: Launch kernel failed: MatMul")]


def test_unusable_python_is_reported() -> None:
    ended = asked("cpu", "--python", "/no/python")
    assert ended.returncode == 1
    assert "BAD" in ended.stdout
    assert "python is /no/python, which does not run on this node" in " ".join(ended.stdout.split())


def test_missing_device_is_reported_with_a_remedy() -> None:
    ended = asked("npu")
    assert ended.returncode == 1
    message = " ".join(ended.stdout.split())
    assert has_code(message, "refused_no_npu")
    assert "cannot load the Ascend backend: Load dynamic library: libmindspore_ascend.so" in message
    assert "must be cpu or npu" in asked("gpu").stderr
