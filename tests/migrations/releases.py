"""Source trees of released commits, and services that run from them."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from api.client import Client
from service.settings import ROOT
from tests.cann.node import create_node
from tests.support.selection.repeats import INSTALLATIONS
from tests.support.service_fixture import Json, Muster
from workers.kernels.build import LIBRARY_FOLDER
from workers.kernels.library import select_target

PYTHON = Path(sys.executable)
RELEASE_0_2 = "bac0e278"
RELEASE_0_3 = "3af83c1d"
"""It reports its version as 0.2.0."""
RELEASE_0_4 = "7d753934"
RELEASE_0_5 = "8a857128"
LATEST = "4db9560f"
"""Release 0.6.0."""
OWN_SERVICE = INSTALLATIONS
"""Marks a case that needs a further service, for the data of an earlier release."""
KERNEL_BUILD = "workers/kernels/build.py"
"""Releases before 0.6.0 have no kernels."""
PINNED = ("weights_sha256", "evaluation", "steps", "samples", "ledger")


def select_pinned(result: Json) -> Json:
    """Return the parts of a job's result that a release must not change."""
    assert result["weights_sha256"]
    return {name: result[name] for name in PINNED}


def extract_release(commit: str, folder: Path) -> Path:
    """Write a commit's files to a new subfolder and return it. A missing commit is a failure, never a skip."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    assert archive.returncode == 0, (
        f"cannot read commit {commit} ({archive.stderr.decode().strip()}); "
        "this test needs the full Git history, so run `git fetch --unshallow` in a shallow clone"
    )
    (tree := folder / commit).mkdir()
    subprocess.run(["tar", "x"], cwd=tree, input=archive.stdout, check=True)
    if (tree / KERNEL_BUILD).exists():
        build_kernels(tree)
    return tree


def build_kernels(tree: Path) -> None:
    """Give a tree this CPU's kernel library. Its own build script compiles it only if this tree's sources differ."""
    shutil.copytree(LIBRARY_FOLDER, tree / LIBRARY_FOLDER.relative_to(ROOT))
    subprocess.run([PYTHON, "-P", tree / KERNEL_BUILD, select_target()], check=True)


def build_environment(tree: Path, home: Path) -> dict[str, str]:
    """Return the environment of a process that runs a tree's code for a home folder."""
    return os.environ | {"PYTHONPATH": str(tree), "MUSTER_HOME": str(home)}


@contextmanager
def emulate_npu(folder: Path) -> Iterator[None]:
    """Give an NPU to the services that start in the block. This tree's emulator is the hardware of every release."""
    with patch.dict(os.environ, create_node(folder, 1, tracing=False).variables):
        yield


def run_cli(tree: Path, home: Path, *words: str, python: Path = PYTHON) -> str:
    """Run a command of a tree's CLI, which must succeed, and return its standard output."""
    command = [str(python), "-P", "-m", "api.cli", *words]
    done = subprocess.run(command, cwd=tree, env=build_environment(tree, home), capture_output=True, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()
    return done.stdout.decode()


@contextmanager
def run_service(tree: Path, home: Path, cpus: int, *options: str, python: Path = PYTHON) -> Iterator[Muster]:
    """Run a tree's service for the duration of the block."""
    try:
        run_cli(tree, home, "up", "--cpus", str(cpus), *options, python=python)
        with Client.of_home(home) as client:
            yield Muster(home, client)
    finally:
        run_cli(tree, home, "down", python=python)
