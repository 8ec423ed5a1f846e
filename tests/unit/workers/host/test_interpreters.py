"""Validation of interpreters, the environment cache, pip's configuration, and error summaries."""

import os
import sys
from pathlib import Path

import numpy as np
import pytest

from workers.common.error_text import summarize
from workers.host.interpreters import UnfitPython, interpreter
from workers.host.packages import cache
from workers.host.packages.pip_config import read_settings, uv_environment


def make_interpreter(folder: Path, answer: str) -> str:
    """Create a fake interpreter with a fixed output."""
    made = folder / "python"
    made.write_text(f"#!/bin/sh\necho '{answer}'\n")
    made.chmod(0o755)
    return str(made)


def test_ranks_use_the_service_python_by_default(tmp_path: Path) -> None:
    assert interpreter("", tmp_path, tmp_path) == sys.executable
    other = make_interpreter(tmp_path, "[[3, 12], []]")
    assert interpreter(other, tmp_path, tmp_path) == other


@pytest.mark.parametrize(
    ("answer", "problem"),
    [
        ("[[3, 9], []]", "a Python 3.9; ranks need 3.11 or later"),
        ('[[3, 12], ["msgspec", "mindspore"]]', "lacks msgspec, mindspore: run `.* 'numpy<2'`"),
        ("hello", "does not run on this node"),
    ],
)
def test_unsuitable_python_is_refused_with_a_remedy(tmp_path: Path, answer: str, problem: str) -> None:
    with pytest.raises(UnfitPython, match=problem):
        interpreter(make_interpreter(tmp_path, answer), tmp_path, tmp_path)


@pytest.fixture
def made(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the requirements of each environment instead of building it."""
    asked = list[str]()
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)

    def build(venv, requirements, lock):
        asked.append("".join(f"{line}\n" for line in requirements.lines if not line.startswith("--")))
        return "msgspec==1\n"

    monkeypatch.setattr(cache, "build_environment", build)
    return asked


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def test_requirements_may_use_windows_encodings(tmp_path: Path, made: list[str], encoding: str) -> None:
    """PowerShell writes UTF-16 by `pip freeze > requirements.txt`."""
    mark = "\ufeff" if encoding == "utf-16-be" else ""
    (tmp_path / "requirements.txt").write_text(f"{mark}msgspec\n", encoding=encoding)
    interpreter("requirements.txt", tmp_path, tmp_path)
    assert made == ["msgspec\n"]


@pytest.mark.parametrize(
    ("line", "names_files"),
    [
        ("numpy==1.26.4  # not ./numpy", False),
        ("--index-url https://example.org/simple", False),
        ("-e git+https://example.org/tools.git#egg=tools", False),
        ("tools @ https://example.org/tools.whl", False),
        ("-r base.txt", True),
        ("-c limits.txt", True),
        ("./tools", True),
        ("wheels/tools-1-py3-none-any.whl", True),
        ("--no-index --find-links wheels", True),
        ("tools-1-py3-none-any.whl", True),
        ("-e .", True),
        ("tools @ file:./tools", True),
    ],
)
def test_environment_is_rebuilt_only_if_requirements_refer_to_changed_code(
    tmp_path: Path, made: list[str], line: str, names_files: bool
) -> None:
    (tmp_path / "requirements.txt").write_text(f"msgspec\n{line}\n")
    (tmp_path / "base.txt").touch()
    for digest in ("one", "one", "other"):
        interpreter("requirements.txt", tmp_path, tmp_path, digest)
    assert len(made) == 1 + names_files
    assert "-e" not in made[0].split(), "it would be gone with its host's folder"


def test_pip_configuration_precedence(tmp_path):
    (tmp_path / ".pip").mkdir()
    (tmp_path / ".pip/pip.conf").write_text(
        "[install]\nretries = 2\n[global]\nretries = 1\ntimeout = 1\ntrusted_host =\n a\n b\ncert = /100%\n"
    )
    environ = {"HOME": str(tmp_path), "PIP_DEFAULT_TIMEOUT": "7.0", "UV_INDEX_STRATEGY": "first-index"}
    expected = {"UV_HTTP_RETRIES": "2", "UV_HTTP_TIMEOUT": "7", "UV_INSECURE_HOST": "a b", "SSL_CERT_FILE": "/100%"}
    assert uv_environment(read_settings(environ), environ).items() >= (environ | expected).items()
    (tmp_path / ".pip/pip.conf").write_text("index-url = http://me:hunter2@127.0.0.1")
    with pytest.raises(ValueError, match=r"pip\.conf is not a valid pip configuration file \(\w+\)$"):
        read_settings(environ)


def section(title, text):
    return f"\n{'-' * 52}\n- {title}\n{'-' * 52}\n{text}\n"


def test_summary_starts_with_the_reason():
    stack = section("C++ Call Stack: (For framework developers)", "a.cc:1")
    reason = section("Kernel select failed:", "Unsupported op [Lamb]")
    assert summarize(f"RuntimeError: {reason}{stack}") == "RuntimeError: Kernel select failed: Unsupported op [Lamb]"
    assert summarize(f"ValueError: bad shape\n{stack}") == "ValueError: bad shape"
    assert summarize("ValueError: \n  bad shape") == "ValueError: bad shape"


def test_summary_names_an_incompatible_numpy(monkeypatch):
    message = "RuntimeError: dataset\n" + section("Python Call Stack: ", "(no behavior change in NumPy 1.x)")
    assert summarize(message) == "RuntimeError: dataset"
    monkeypatch.setattr(np, "__version__", "2.4.6")
    assert summarize(message).startswith("NumPy 2.4.6 is incompatible")
    assert summarize("ValueError: unrelated") == "ValueError: unrelated"


def test_missing_python_is_reported(tmp_path: Path) -> None:
    with pytest.raises(UnfitPython, match="python is /nowhere/python, which does not run on this node"):
        interpreter("/nowhere/python", tmp_path, tmp_path)
