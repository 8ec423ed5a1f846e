"""Local runs honour `python` and `environment.PYTHONPATH`."""

import re
import shutil
import subprocess

import pytest

from service.settings import ROOT
from tests.support.messages import pattern
from tests.support.ranks.untested_release import simulate_release
from tests.support.servers.package_index import build_wheel
from tests.support.service_fixture import TINY
from workers.common.local_spec import LocalFailed, LocalRefused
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
@pytest.mark.endurance
def test_an_untested_release_trains_to_the_same_weights(tmp_path):
    result = train(TINY, 1, ["steps=3", f"environment.PYTHONPATH={simulate_release(tmp_path)}"])
    assert result["weights_sha256"] == train(TINY, 1, ["steps=3"])["weights_sha256"]


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("ops.function.random_func._set_prim_op_user_data", LocalFailed),
        pytest.param("nn.optim.optimizer._IteratorLearningRate", LocalRefused, marks=pytest.mark.endurance),
    ],
)
def test_a_missing_private_name_fails_with_the_release(tmp_path, name, kind):
    message = pattern("failed_on_untested_mindspore", version="2.11.0", why=f".*{name.rpartition('.')[2]}.*")
    with pytest.raises(kind, match=message):
        train(TINY, 1, ["steps=1", f"environment.PYTHONPATH={simulate_release(tmp_path, f'mindspore.{name}')}"])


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
