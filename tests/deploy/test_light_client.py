"""The light client's wheel, installed offline with only its declared dependencies, against a real API server."""

import json
import subprocess
import sys
import tomllib
import venv
from dataclasses import replace
from importlib.metadata import distribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from service.settings import ROOT
from tests.deploy.wheels import check_sdk_contract, serve_bench
from tests.support.light_client import Laptop
from workers.common.jobfolder import packing
from workers.recipes import finetune

pytestmark = pytest.mark.slow
SDK = """
import os, sys
from importlib.util import find_spec
from muster.client import Client
assert not [name for name in ("mindspore", "ray", "numpy", "fastapi", "msgspec") if find_spec(name)]
with Client(os.environ["MUSTER_URL"], os.environ["MUSTER_TOKEN"]) as client:
    print(client.job("j1")["spec"]["priority"], "psutil" in sys.modules)
try:
    from muster import Context
except ImportError as error:
    print(error)
"""


def link_dependencies(requirements, site_packages):
    """Link the required distributions and their own dependencies from the test environment."""
    for requirement in map(Requirement, requirements or ()):
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            found = distribution(requirement.name)
            for name in {file.parts[0] for file in found.files} - {"..", "__pycache__"}:
                if not (site_packages / name).exists():
                    (site_packages / name).symlink_to(found.locate_file(name))
            link_dependencies(found.requires, site_packages)


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("light client")
    uv = Path(sys.executable).with_name("uv")
    build = [uv, "build", "-q", "--wheel", "--no-build-isolation", "--python", sys.executable, "--out-dir", folder]
    subprocess.run([*build, ROOT / "client"], check=True)
    venv.create(folder / "venv", symlinks=True)
    install = [uv, "pip", "install", "-q", "--offline", "--no-deps", "--python", folder / "venv" / "bin" / "python"]
    subprocess.run([*install, *folder.glob("*.whl")], check=True)
    (site_packages,) = folder.glob("venv/lib/*/site-packages")
    project = tomllib.loads((ROOT / "client" / "pyproject.toml").read_text())["project"]
    link_dependencies(project["dependencies"], site_packages)
    return folder / "venv"


@pytest.fixture
def url(tmp_path):
    with serve_bench(tmp_path / "service") as bench:
        yield f"http://{bench.host}"


def test_the_wheel_keeps_the_sdk_contract(installed, tmp_path):
    check_sdk_contract(installed, tmp_path)


def test_cli_and_sdk_work_without_the_heavy_libraries(installed, url, tmp_path):
    laptop = Laptop(installed, tmp_path, url, "o" * 64)
    (tmp_path / "rows.csv").write_text("1,2\n")
    submit = ("submit", ROOT / "examples" / "digits", "--set", f"data.rows.csv={tmp_path / 'rows.csv'}", "--json")
    done, _ = json.JSONDecoder().raw_decode(laptop.muster(*submit, "--priority", "low"))
    assert (done["id"], list(done["spec"]["data"])) == ("j1", ["rows.csv"])
    found, error = laptop.python(SDK).splitlines()
    assert (found, "full installation" in error) == ("low False", True)
    unconfigured = replace(laptop, url="")
    assert "muster login" in unconfigured.muster("jobs", code=4)
    (line,) = unconfigured.muster("up", "--cpus", "2", code=3).splitlines()
    assert "pip install ." in line
    lines = unconfigured.muster("--help").splitlines()
    assert (len(lines) <= 24, max(map(len, lines)) <= 80) == (True, True)
    assert {"login", "up", "chat"} & {line.split()[0] for line in lines if line} == {"login"}


def test_the_wheel_has_the_whole_fine_tuning_recipe(installed, tmp_path):
    Laptop(installed, tmp_path).muster("example", "finetune", tmp_path / "copy")
    assert packing.pack(tmp_path / "copy")[0] == packing.pack(finetune.FOLDER)[0]
    Laptop(installed, tmp_path).muster("example", "grpo", tmp_path / "grpo")
    assert (tmp_path / "grpo" / "rewards.py").is_file()


def test_the_wheel_is_pure_python(installed):
    (wheel,) = installed.parent.glob("*.whl")
    (package,) = installed.glob("lib/*/site-packages/muster")
    assert wheel.name.endswith("-py3-none-any.whl")
    assert [path for path in package.rglob("*") if path.suffix in (".c", ".h", ".so")] == []


def test_both_distributions_must_have_the_same_version(installed, tmp_path):
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    laptop = Laptop(installed, tmp_path)
    (site_packages,) = installed.glob("lib/*/site-packages")
    full = site_packages / f"muster-{version}.dist-info"
    full.mkdir()
    try:
        assert laptop.muster("--version") == f"muster {version} (light client)\n"
        full = full.rename(site_packages / "muster-0.1.0.dist-info")
        assert "pip uninstall" in laptop.muster("--version", code=1)
        assert "pip uninstall" in laptop.python("import muster.client", code=1)
    finally:
        full.rmdir()
