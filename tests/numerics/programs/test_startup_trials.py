"""Startup trials find a loss that is no mean over samples, change no result, and blame no program for their data."""

import json
import sys

import pytest

from tests.support.messages import pattern
from tests.support.ranks.forked import run_module
from workers.common.errors import ProgramError
from workers.compute.loading.context import load
from workers.local import run_local

pytestmark = [pytest.mark.mindspore, pytest.mark.slow]
COMMON = {
    "sum dropout": ["heard_note_sum"],
    "sum dropout joining": [],
    "constants dropout": ["note_row_order"],
    "noise cache": ["note_compiler_cache"],
}
CODES = {
    "graph": COMMON | {"bounded": ["unsliced_layers"]},
    "eager": COMMON
    | {
        "constants ordered": [],
        "contrastive": [],
        "mixup": [],
        "validating": [],
        "counted distinct": [],
        "positive": ["trial_generated_weights"],
        "exit": ["refused_exit"],
    },
}
PARSING = """
import argparse
import numpy as np
from mindspore import nn
from workers import RATE

argparse.ArgumentParser().parse_args()

def transform(item, rng):
    argparse.ArgumentParser().parse_args()
    return item

def build(ctx):
    x = np.eye(4, dtype=np.float32)
    network = nn.SequentialCell(nn.Dense(4, 4))
    return ctx.Program(network, lambda weights: nn.SGD(weights, RATE), (x, x), loss=nn.MSELoss(), transform=transform)
"""


@pytest.mark.parametrize("execution", CODES)
def test_trials_give_only_true_warnings_and_change_no_result(execution, tmp_path):
    run_module("tests.numerics.programs.startup_trials", execution, *CODES[execution], folder=tmp_path)
    found = json.loads((tmp_path / "found.json").read_text())
    assert {case: each["codes"] for case, each in found.items()} == CODES[execution]
    assert found["sum dropout"]["results"] == found["sum dropout joining"]["results"]


def test_a_joining_rank_defers_only_an_evaluation_that_changes_no_result(tmp_path):
    joining = [f"{trait} evaluated joining" for trait in ("plain", "cached", "noisy", "loss", "periodic", "standby")]
    first = ["plain evaluated", "cached evaluated"]
    run_module("tests.numerics.programs.startup_trials", "graph", *joining, *first, folder=tmp_path)
    found = json.loads((tmp_path / "found.json").read_text())
    work = {case: each["work"] for case, each in found.items()}
    assert [case for case, each in work.items() if each["is_deferred"]] == ["plain evaluated joining"]
    assert work["plain evaluated joining"] == {"is_deferred": True, "passes": 2, "evaluations": 2}, "one is discarded"
    assert work["standby evaluated joining"] == {"is_deferred": False, "passes": 3, "evaluations": 1}
    for case in first:
        assert found[f"{case} joining"]["results"] == found[case]["results"]


def test_a_rank_hides_its_arguments_and_its_package_and_writes_no_compiler_cache(tmp_path):
    code = tmp_path / "code"
    code.mkdir()
    (code / "program.py").write_text(PARSING)
    (code / "workers.py").write_text("RATE = 0.1")
    variables = {"MS_COMPILER_CACHE_ENABLE": "1", "MS_COMPILER_CACHE_PATH": str(tmp_path / "graphs")}
    spec = {
        "name": "own",
        "program": "program:build",
        "shards": 1,
        "shard_batch": 2,
        "steps": 2,
        "environment": variables,
    }
    (tmp_path / "run").mkdir()
    assert run_local(spec, code, 1, tmp_path / "run").result.weights_sha256
    assert not [*tmp_path.rglob("*.mindir")]


def test_an_exit_during_the_import_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "exiting.py").write_text("raise SystemExit(2)")
    with pytest.raises(ProgramError, match=pattern("refused_exit", status=2)):
        load("exiting:build", tmp_path)
