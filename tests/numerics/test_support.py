"""Checks of docs/reference/mindspore.md and of the GAN example in docs/guides/programs.md."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from service.settings import ROOT

pytestmark = [pytest.mark.mindspore, pytest.mark.slow]


def run(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    """Run a module of this repository in a process of its own."""
    environment = os.environ | {"PYTHONPATH": str(ROOT), "GLOG_v": "4"}
    return subprocess.run([sys.executable, "-m", *words], cwd=folder, env=environment, capture_output=True, text=True)


def test_compatibility_matrix_is_up_to_date(tmp_path: Path) -> None:
    found = run(tmp_path, "benchmarks.support", "--sample")
    assert found.returncode == 0, found.stdout + found.stderr


def test_two_networks_in_one_loss_match_on_any_rank_count(tmp_path: Path) -> None:
    page = (ROOT / "docs" / "guides" / "programs.md").read_text()
    [program] = [block for block in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if "def build" in block]
    (tmp_path / "program.py").write_text(program)
    fields = {"name": "gan", "program": "program:build", "shards": 4, "shard_batch": 16, "steps": 4}
    (tmp_path / "job.yaml").write_text(json.dumps(fields))
    ended = run(tmp_path, "tests.numerics.one_process", str(tmp_path), "found.json", "gan")
    assert ended.returncode == 0, ended.stderr
    found = json.loads((tmp_path / "found.json").read_text())["gan"]
    assert len(set(found["digests"])) == 1, found
    assert {name.split(".")[0] for name in found["moved"]} >= {"critic", "generator"}
