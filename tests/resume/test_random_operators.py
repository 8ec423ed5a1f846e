"""Detection of the unseeded random operators that a script really runs."""

import os
import subprocess
import sys

import pytest

from tests.resume.harness import ENVIRONMENT, TIMEOUT_SECONDS

pytestmark = pytest.mark.mindspore

SCRIPT = """
import mindspore as ms
from mindspore import nn, ops
from workers.compute.script.bindings import Bindings
from workers.compute.script.compilations import Compiler
from workers.compute.script.rng import RANDOM_OPERATORS

RANDOM_OPERATORS.install()
Compiler(Bindings()).install()


class Function(nn.Cell):
    def __init__(self, p):
        super().__init__()
        self.p = p

    def construct(self, x):
        return ops.dropout(x, self.p)


def find(cell):
    found = set()
    for _ in range(2):  # the second call uses the cached graph
        RANDOM_OPERATORS.reset()
        ms.get_rng_state()
        cell(ops.ones((2, 2, 2, 2)))
        found.add(RANDOM_OPERATORS.find_unseeded() or "-")
    return "/".join(found)


seedless = [nn.Dropout(p=0.5), nn.Dropout(p=0.0), Function(0.5), Function(0.0), nn.Dropout2d(p=0.5)]
cells = [*(cell.set_train() for cell in seedless), nn.Dropout(p=0.4)]
for mode in (ms.PYNATIVE_MODE, ms.GRAPH_MODE):
    ms.set_context(mode=mode)
    print(*map(find, cells))
ms.set_seed(1)
print(find(nn.Dropout(p=0.3).set_train()))
"""


def test_only_active_operators_without_a_seed_are_found(tmp_path):
    (tmp_path / "find.py").write_text(SCRIPT)
    python = os.environ.get("MUSTER_TEST_PYTHON", sys.executable)
    output = subprocess.check_output([python, "find.py"], cwd=tmp_path, env=ENVIRONMENT, timeout=TIMEOUT_SECONDS)
    assert output.decode().splitlines() == [*["Dropout - Dropout - Dropout2D -"] * 2, "-"]
