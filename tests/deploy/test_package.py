"""The installed package works outside the checkout and does not shadow user modules."""

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from service.settings import ROOT
from tests.deploy.wheels import check_sdk_contract
from tests.support.datasets.tiny_chat_model import write_chats, write_model

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
SHORT = ("--set", "steps=3")
TALKS = """
import sys
from muster.client import Client, MusterError
import workers
assert workers.__file__.startswith(sys.argv[1]), "its own module"
assert not [name for name in sys.modules if name.partition(".")[0] in ("api", "service")]
with Client.of_home(__import__("pathlib").Path(sys.argv[2])) as client:
    print(client.jobs()[0]["result"]["weights_sha256"])
    assert client.finetune(f"{sys.argv[1]}/base", f"{sys.argv[1]}/chats.jsonl", dry_run=True)["preview"]["sample"]
"""
LOADS_KERNELS = """
from muster import bring
build = bring("workers.kernels.build")
print(all(map(build.is_current, build.ALL_TARGETS)), bring("workers.kernels.library").load_library()._name)
"""


def run(*argv: str | Path, **environment: str) -> str:
    """Return a command's output, with this checkout removed from its environment."""
    kept = {name: value for name, value in os.environ.items() if name in ("PATH", "HOME", "LANG")}
    ended = subprocess.run(argv, env=kept | environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-2000:]
    return ended.stdout


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An environment with the wheel; what it stands on is read from the tests' own environment."""
    folder = tmp_path_factory.mktemp("an other place")
    uv = Path(sys.executable).with_name("uv")
    run(
        uv, "build", "--quiet", "--wheel", "--no-build-isolation", "--python", sys.executable, "--out-dir", folder, ROOT
    )
    run(sys.executable, "-m", "venv", "--without-pip", folder / "venv")
    python = folder / "venv" / "bin" / "python"
    run(uv, "pip", "install", "--quiet", "--offline", "--no-deps", "--python", python, *folder.glob("*.whl"))
    (place,) = (folder / "venv").glob("lib/*/site-packages")
    (place / "others.pth").write_text(sysconfig.get_path("purelib"))
    return folder


def test_the_package_has_every_example(installed):
    def list_files(root):
        return {
            path.relative_to(root) for path in root.glob("examples/*/*") if path.is_file() and path.suffix != ".pyc"
        }

    (package,) = installed.glob("venv/lib/*/site-packages/muster")
    assert list_files(package) == list_files(ROOT) != set()


def test_the_wheel_has_the_kernels_of_every_target_and_loads_them(installed):
    (package,) = installed.glob("venv/lib/*/site-packages/muster")
    are_current, loaded = run(installed / "venv/bin/python", "-P", "-c", LOADS_KERNELS).strip().split(" ", 1)
    assert (are_current, Path(loaded).parent) == ("True", package / "workers/kernels/lib")
    (wheel,) = installed.glob("*.whl")
    assert wheel.name.endswith("-py3-none-manylinux_2_28_x86_64.manylinux_2_28_aarch64.whl")


def test_the_wheel_keeps_the_sdk_contract(installed, tmp_path):
    check_sdk_contract(installed / "venv", tmp_path)


def test_a_job_of_an_installed_muster_in_a_path_with_a_space(installed: Path, tmp_path: Path) -> None:
    muster = installed / "venv" / "bin" / "muster"
    home = str(tmp_path / "m")
    code = tmp_path / "my digits"
    run(muster, "example", "digits", code)
    (code / "workers.py").write_text("RATE = 0.002")
    program = (code / "program.py").read_text()
    (code / "program.py").write_text("from workers import RATE\n" + program)
    write_model(tmp_path / "base")
    write_chats(tmp_path / "chats.jsonl")
    run(muster, "up", "--cpus", "2", MUSTER_HOME=home)
    try:
        run(muster, "submit", code, *SHORT, "--set", "ranks.initial=1", "--follow", MUSTER_HOME=home)
        (tmp_path / "workers.py").write_text("")
        (tmp_path / "talks.py").write_text(TALKS)
        python = installed / "venv" / "bin" / "python"
        weights = run(python, tmp_path / "talks.py", str(tmp_path), home).strip()
    finally:
        run(muster, "down", MUSTER_HOME=home)
    local = run(muster, "local", code, *SHORT, "--set", "conformance=off", "--ranks", "1")  # the job ran the check
    assert f"weights_sha256 {weights}" in local


def test_the_wheel_asks_for_what_the_checkout_locks() -> None:
    import tomllib

    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = (ROOT / "deploy" / "requirements.in").read_text().splitlines()
    requirements = [line.partition("#")[0].strip() for line in lines]
    assert project["dependencies"] == [requirement for requirement in requirements if requirement]
