"""Checks of docs/reference/mindspore.md and of the GAN example in docs/guides/programs.md."""

import json
import re
from pathlib import Path

import pytest

from service.settings import ROOT
from tests.support.ranks.forked import run_module

pytestmark = [pytest.mark.mindspore, pytest.mark.slow]


def test_compatibility_matrix_is_up_to_date(tmp_path: Path) -> None:
    run_module("tests.numerics.support_matrix", "--sample", folder=tmp_path)


def test_two_networks_in_one_loss_match_on_any_rank_count(tmp_path: Path) -> None:
    page = (ROOT / "docs" / "guides" / "programs.md").read_text()
    [program] = [
        block
        for block in re.findall(r"```python\n(.*?)```", page, re.DOTALL)
        if "def build" in block and "critic" in block
    ]
    (tmp_path / "program.py").write_text(program)
    fields = {"name": "gan", "program": "program:build", "shards": 4, "shard_batch": 16, "steps": 4}
    (tmp_path / "job.yaml").write_text(json.dumps(fields))
    run_module("tests.support.ranks.one_process", tmp_path, "found.json", "gan", folder=tmp_path)
    found = json.loads((tmp_path / "found.json").read_text())["gan"]
    assert len(set(found["digests"])) == 1, found
    assert {name.split(".")[0] for name in found["moved"]} >= {"critic", "generator"}
