"""A process of the latest release imports modules of this tree, after an upgrade has replaced its files."""

import json
import subprocess
from pathlib import Path

import pytest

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
