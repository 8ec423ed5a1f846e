"""A process of the latest release imports modules of this tree, after an upgrade has replaced its files."""

import json
import subprocess
from pathlib import Path

import pytest

from service.control.health.failure import REPORTED_KINDS
from service.settings import ROOT
from tests.migrations.releases import LATEST, PYTHON, build_environment, extract_release

pytestmark = pytest.mark.release

S3 = "workers.common.storage.s3"
TOKEN_BUCKETS = "workers.tokens.buckets"
REFUSALS = "service.store.postgres_refusals"
CONFIGS = ["service.autoscaling.config", "service.install.ray_tls"]
KERNELS = ["workers.compute.operators.kernels.operators", "workers.compute.operators.kernels.tape"]
PROCESSES = {
    "controller": (["service.controller.process"], [S3, REFUSALS]),
    "api": (["api.rest.server"], [S3, TOKEN_BUCKETS, REFUSALS]),
    "tracker": (["service.tracking.tracker"], [REFUSALS, "service.tracking.writers"]),
    "supervisor": (["service.install.supervisor"], [S3, *CONFIGS]),
    "launch": (["api.cli.full.launch_head"], [S3, REFUSALS, *CONFIGS]),
    "host": (["service.cluster.actors"], [S3]),
    "rank": (
        ["workers.rank.rank_main", "workers.rank.session", "workers.rank.preparation.blocks"],
        [
            S3,
            TOKEN_BUCKETS,
            *KERNELS,
            "workers.data.pipeline",
            "workers.rollouts.runner",
            "workers.conformance.block_recorder",
        ],
    ),
    "script": (["workers.script.rank"], [S3]),
}
"""The modules that each long-lived process of that release imports when it starts, and those on first use."""

UPGRADE = """
import importlib, json, sys
from pathlib import Path

link, tree, first, late = json.loads(sys.argv[1])
for name in first:
    importlib.import_module(name)
Path(link).unlink()
Path(link).symlink_to(tree)
importlib.invalidate_caches()
for name in late:
    importlib.import_module(name)
names = [name for name in sys.modules if name.startswith(("api.", "service.", "workers."))]
print(json.dumps([sys.modules[name].__file__.removeprefix(link + "/") for name in names]))
"""

STARTING_RANK = """
import importlib, json, sys
from pathlib import Path
from types import SimpleNamespace

from workers.rank import preparation, rank_main, session
from workers.rank.profiling import cost_profile

link, tree = sys.argv[1:]
Path(link).unlink()
Path(link).symlink_to(tree)
importlib.invalidate_caches()
work = SimpleNamespace(execution="blocks", code=".")
channel = SimpleNamespace(report=SimpleNamespace(state="building", applied=0))
failures = []
for start in (
    lambda: importlib.import_module("workers.rank.script_callbacks"),
    lambda: preparation.prepare(work),
    lambda: cost_profile._profile_blocks(work, None),
):
    try:
        start()
    except Exception as error:
        failure = rank_main._failure(error, channel, "")
        failures.append([failure.kind, failure.summary])
print(json.dumps(failures))
"""
"""A rank that was not forked starts an elastic script, a job in blocks mode, and a planning job."""


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return extract_release(LATEST, tmp_path_factory.mktemp("release"))


@pytest.mark.parametrize("process", PROCESSES)
def test_late_imports_succeed_and_load_no_module_twice(process, release, tmp_path):
    (link := tmp_path / "installed").symlink_to(release)
    command = [PYTHON, "-P", "-c", UPGRADE, json.dumps([str(link), str(ROOT), *PROCESSES[process]])]
    ended = subprocess.run(command, cwd=tmp_path, env=build_environment(link, tmp_path), capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    loaded = [Path(file) for file in json.loads(ended.stdout.splitlines()[-1])]
    removed = {file for file in loaded if not (ROOT / file).exists()}
    added = [file for file in loaded if not (release / file).exists()]
    # A second copy has its own classes and state, so `except` and `isinstance` would miss the objects of the first.
    assert [file for file in added if any(folder / file.name in removed for folder in file.parents)] == []


def test_a_rank_that_starts_during_an_upgrade_is_retried(release, tmp_path):
    (link := tmp_path / "installed").symlink_to(release)
    command = [PYTHON, "-P", "-c", STARTING_RANK, link, ROOT]
    ended = subprocess.run(command, cwd=tmp_path, env=build_environment(link, tmp_path), capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    failures = json.loads(ended.stdout.splitlines()[-1])
    # The controller retries this kind as a STARTUP failure. An ImportError has the kind USER, which ends the job.
    assert [REPORTED_KINDS[kind] for kind, _ in failures] == ["STORAGE"] * 3, failures
    assert all("different Muster releases" in summary for _, summary in failures)
