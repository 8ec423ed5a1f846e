"""Ranks in an environment built from requirements.txt produce the baseline weights."""

import shutil
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

from service.settings import load_settings
from tests.support.e2e.jobs import ONE, held, undisturbed, wait_step
from tests.support.eventually import eventually
from tests.support.messages import has_code
from tests.support.servers.package_index import PASSWORD, build_wheel, serve_index
from tests.support.service_fixture import TINY, Muster
from workers.host.interpreters import interpreter

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
OWN = "mindspore>=2.9  # as Muster's own is\n"
NUMPY = version("numpy")
OTHER = "1.26.3"


def with_requirements(folder: Path, requirements: str) -> Path:
    code: Path = shutil.copytree(TINY, folder / "code")
    (code / "requirements.txt").write_text(requirements)
    return code


LIBRARY = """
[project]
name = "own-tools"
version = "1"
[build-system]
requires = ["setuptools"]
build-backend = "setuptools.build_meta"
"""


def test_equal_versions_give_equal_weights_with_a_local_library(muster: Muster, tmp_path: Path) -> None:
    code = with_requirements(tmp_path, f"{OWN}-e ./tools\n")
    (code / "tools").mkdir()
    (code / "tools" / "pyproject.toml").write_text(LIBRARY)
    (code / "tools" / "own_tools.py").write_text("")
    program = code / "program.py"
    program.write_text(program.read_text().replace("\nfrom", "\nimport own_tools\nfrom", 1))
    job = muster.submit(code, ranks=ONE, python="requirements.txt")
    ended = muster.client.wait(job, 200)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    alone = undisturbed(TINY)
    assert {name: ended["result"][name] for name in alone} == alone


def test_uninstallable_requirements_are_reported(muster: Muster, tmp_path: Path) -> None:
    code = with_requirements(tmp_path, "mindspore>99\n")
    ended = muster.client.wait(muster.submit(code, ranks=ONE, python="requirements.txt"), 200)
    assert ended["phase"] == "FAILED"
    assert has_code(ended["reason"], "heard_install_failed")
    assert "mindspore>99" in ended["reason"]
    assert ended["generation"] == 1


def test_missing_python_is_not_retried(muster):
    ended = muster.client.wait(muster.submit(ranks=ONE, python="/nowhere/python"), 200)
    assert (ended["phase"], ended["generation"]) == ("FAILED", 1)
    assert "/nowhere/python, which does not run" in ended["reason"]


@pytest.mark.endurance
def test_index_outage_is_retried_and_import_error_is_not(muster, tmp_path):
    with serve_index(tmp_path / "index") as index:
        build_wheel(index.folder / "mindspore", "mindspore", "0.1", source="raise ImportError('no libgomp')")
        index.error = 503
        code = with_requirements(tmp_path, f"-i {index.url}\nmindspore==0.1")
        job = muster.submit(code, ranks=ONE, python="requirements.txt", environment={"PIP_RETRIES": "0"})
        eventually(lambda: "503" in str(muster.client.rows(job, "events")), 100)
        index.error = None
        ended = muster.client.wait(job, 200)
    assert "`import mindspore` fails" in ended["reason"]
    assert "ImportError: no libgomp" in ended["reason"]
    outcomes = [row["outcome"] for row in muster.client.rows(job, "generations")]
    assert ("STARTUP" in outcomes, outcomes.count("USER")) == (True, 1)
    assert PASSWORD not in str([ended, muster.client.rows(job, "events"), muster.client.rows(job, "logs")])


@pytest.mark.endurance
def test_version_change_since_the_checkpoint_is_reported(muster: Muster, tmp_path: Path) -> None:
    code = with_requirements(tmp_path, OWN)
    job = muster.submit(code, ranks=ONE, python="requirements.txt", params=held(tmp_path))
    wait_step(muster, job, 1)
    muster.client.wish(job, "pause")
    eventually(lambda: muster.client.job(job)["phase"] == "WAITING", 60)
    (tmp_path / "held").unlink()
    python = interpreter("requirements.txt", code, load_settings(muster.home).scratch)
    try:
        install = [Path(sys.executable).with_name("uv"), "pip", "install", "--system-certs", "--python", python]
        subprocess.run([*install, f"numpy=={OTHER}"], check=True, capture_output=True)
        muster.client.wish(job, "resume")
        refused = eventually(
            lambda: has_code(message := muster.client.job(job)["reason"], "all_refused_packages") and message, 60
        )
        muster.client.cancel(job)
        other = muster.client.clone(job, {"start_from": {"job": job}})["id"]
        ended = muster.client.wait(other, 200)
    finally:
        shutil.rmtree(Path(python).parents[1])  # the next job gets a new one
    assert has_code(refused, "class_differs", part="numpy", its=repr(OTHER), wanted=repr(NUMPY))
    assert has_code(refused, "all_refused_packages", packages=f"numpy=={NUMPY}")
    assert has_code(refused, "all_refused_packages", job=job)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    notes = [event["text"] for event in muster.client.rows(other, "events") if event["kind"] == "NOTE"]
    assert any(has_code(note, "heard_note_class", there=f"numpy {NUMPY}", here=f"numpy {OTHER}") for note in notes), (
        notes
    )
