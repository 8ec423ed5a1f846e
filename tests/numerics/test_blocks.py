"""Property tests of the block executor over seeded random architectures and layouts."""

import json
import os
import random
import subprocess
import sys

import pytest

from service.settings import ROOT
from tests.numerics.runs import train

pytestmark = [pytest.mark.mindspore]
CODE = ROOT / "tests" / "programs" / "architectures"
MAX_RANKS = 4


def longer(*values):
    return pytest.param(*values, marks=pytest.mark.endurance)


def run_cases(module, cases, folder):
    command = [sys.executable, "-m", f"tests.numerics.{module}", "found.json", *cases]
    subprocess.run(command, cwd=folder, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)
    return json.loads((folder / "found.json").read_text())


@pytest.mark.parametrize(
    "cases",
    [
        [*(f"eager:{number}" for number in range(10)), "eager:2:all", "blocks:1", "blocks:3:all"],
        longer([f"blocks:{number}" for number in range(30)]),
    ],
)
def test_gradients_and_buffers_match_plain_mindspore(cases, tmp_path):
    found = run_cases("block_reference", cases, tmp_path)
    assert [*found] == cases
    assert {(case, name): error for case in cases for name, error in found[case].items() if not error < 1e-5} == {}


def draw_layout(choice):
    """Return a number of ranks and a layout with model parallelism."""
    while True:
        tensor, stages, optimizer, replicas = (choice.randint(1, most) for most in (3, 4, 2, 2))
        ranks = tensor * stages * optimizer * replicas
        if tensor * stages > 1 and ranks <= MAX_RANKS:
            schedule = choice.choice(["1f1b", "gpipe", "interleaved"][: {1: 1, 2: 3}.get(stages, 2)])
            return ranks, {"tensor": tensor, "stages": stages, "optimizer": optimizer, "schedule": schedule}


@pytest.mark.parametrize(
    ("execution", "number"),
    [
        *(("eager", number) for number in range(5)),
        ("blocks", 5),
        *(longer("eager" if number % 4 else "blocks", number) for number in range(6, 40)),
    ],
)
def test_weights_do_not_depend_on_the_layout(execution, number, tmp_path):
    choice = random.Random(f"layout {number}")
    ranks, layout = draw_layout(choice)
    is_cheap = execution == "eager"  # an evaluation and a smaller last batch are compiled separately
    fields = {"execution": execution, "params": {"number": number, "evaluates": is_cheap, "samples": 18 - 3 * is_cheap}}
    fields |= choice.choice([{}, {}, {"compress": {"activations": "fp16"}}, {"precision": {"compute": "fp16"}}])
    alone = train(CODE, 1, tmp_path / "alone", **fields).result
    recompute = choice.choice(["none", "all"])
    spread = train(CODE, ranks, tmp_path / "spread", layout=layout, recompute=recompute, **fields).result
    assert spread == alone
