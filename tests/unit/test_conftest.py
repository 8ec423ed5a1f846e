"""What tests/conftest.py does to a session: skips fail in CI, and a test's changes to its process are undone."""

import os
import re
import subprocess
import sys

import pytest

from service.settings import ROOT

pytestmark = pytest.mark.slow
TESTS = """
import os, signal, pytest, structlog

def read_state():
    variables = {name: os.environ.get(name) for name in ("ADDED", "HOME", "PATH")}
    return variables, os.getcwd(), signal.getsignal(signal.SIGTERM), structlog.contextvars.get_contextvars()

BEFORE = read_state()

def test_changes():
    os.environ.update(ADDED="1", HOME="changed")
    del os.environ["PATH"]
    os.chdir("/")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    structlog.contextvars.bind_contextvars(part="controller")

def test_unchanged():
    assert read_state() == BEFORE

@pytest.mark.skipif(True, reason="needs root")
def test_marked(): pass

def test_called():
    pytest.skip("needs a cgroup")
"""


def run_session(folder, options):
    (folder / "test_cases.py").write_text(TESTS)
    (folder / "test_file.py").write_text("import pytest\npytest.skip('needs a GPU', allow_module_level=True)\n")
    command = [sys.executable, "-m", "pytest", "-q", "-c", ROOT / "pyproject.toml", "-p", "tests.conftest", folder]
    environment = os.environ | {"PYTEST_ADDOPTS": f"-p no:cacheprovider --continue-on-collection-errors {options}"}
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("is_ci", "exit_code", "summary"), [(False, 0, "2 passed, 3 skipped"), (True, 1, "1 failed, 2 passed, 2 errors")]
)
def test_skips_are_listed_and_fail_only_in_ci_and_no_state_leaks(tmp_path, is_ci, exit_code, summary):
    [options] = re.findall(r'PYTEST_ADDOPTS="(\S+) ', (ROOT / ".ci" / "run").read_text()) if is_ci else [""]
    ended = run_session(tmp_path, options)
    assert (ended.returncode, summary in ended.stdout) == (exit_code, True), ended.stdout + ended.stderr
    for reason in ("needs root", "needs a cgroup", "needs a GPU"):
        assert reason in ended.stdout
