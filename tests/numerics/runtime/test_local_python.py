"""Local runs honour `python` and `environment.PYTHONPATH`."""

import re
import shutil
import subprocess

import pytest

from service.settings import ROOT
from tests.support.servers.package_index import build_wheel
from tests.support.service_fixture import TINY
from workers.common.local_spec import LocalRefused
from workers.host.interpreters import interpreter
from workers.local import train

pytestmark = pytest.mark.mindspore


@pytest.mark.parametrize("python", ["/nowhere/python", "missing.txt", "python3"])
def test_unusable_python_is_refused(python):
    with pytest.raises(LocalRefused, match=python):
        train(TINY, 1, [f"python={python}"])


def test_mindspore_import_error_is_named(tmp_path):
    (tmp_path / "mindspore.py").write_text("raise ImportError('no libgomp')")
    with pytest.raises(LocalRefused, match=r"^`import mindspore` fails .* ImportError: no libgomp$"):
        train(TINY, 1, [f"environment.PYTHONPATH={tmp_path}"])


@pytest.mark.endurance
def test_program_imports_from_offline_wheels_and_python_path(tmp_path):
    code = shutil.copytree(TINY, tmp_path / "code")
    build_wheel(code / "wheels", "tool", "1")
    (code / "requirements.txt").write_text("--no-index\n--find-links wheels\ntool\n")
    (code / "src").mkdir()
    (code / "src/workers.py").write_text("from tool import VERSION")  # the name of one of Muster's packages
    with (code / "program.py").open("a") as program:
        program.write("\nfrom workers import VERSION\n")
    result = train(code, 1, ["steps=3", "python=requirements.txt", "environment.PYTHONPATH=src"])
    assert result["weights_sha256"] == train(TINY, 1, ["steps=3"])["weights_sha256"]


@pytest.mark.endurance
def test_worker_entry_points_import_in_a_minimal_environment(tmp_path):
    (tmp_path / "requirements.txt").write_text("--no-index\n")
    python = interpreter("requirements.txt", tmp_path, tmp_path)
    subprocess.run(
        [python, "-c", "import workers.rank.profiling.cost_profile, workers.rank.session, workers.script.rank"],
        cwd=ROOT,
        check=True,
    )


def test_graph_mode_needs_no_package_that_mindspore_2_9_added():
    """A quick substitute for `test_mindspore_versions.py`, which installs the earlier releases."""
    sources = [path for path in (ROOT / "workers").rglob("*.py") if "blocks" not in path.parts]
    pattern = re.compile(r"^(from|import) mindspore\.graph\b", re.MULTILINE)  # a guarded import is indented
    assert [path.name for path in sources if pattern.search(path.read_text())] == []
