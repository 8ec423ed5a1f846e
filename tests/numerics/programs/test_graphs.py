"""Dumping of a program's compiled graphs, and the errors when that fails."""

from pathlib import Path

import pytest

from tests.support.builders import write
from tests.support.ranks.runs import SPREAD
from workers.common.local_spec import LocalFailed, read_spec
from workers.tools.dump_graphs import dump_graphs

pytestmark = [pytest.mark.mindspore]
BROKEN = """
import numpy as np
from mindspore import nn, ops

class Network(nn.Cell):
    def __init__(self):
        super().__init__()
        self.dense = nn.Dense(8, 4)

    def construct(self, x):
        return (self.dense(x) + ops.zeros((3, 3))).mean()

def build(ctx):
    samples = np.ones((64, 8), np.float32)
    return ctx.Program(network=Network(), dataset=samples, optimizer=lambda given: nn.SGD(given, 0.1))
"""


def test_graph_dump_covers_one_rank_in_any_layout(tmp_path: Path) -> None:
    count = dump_graphs(read_spec(SPREAD, ["layout.tensor=2"]), SPREAD, tmp_path / "graphs")
    names = [path.name for path in (tmp_path / "graphs").rglob("*") if path.is_file()]
    assert len(names) == count
    assert [name for name in names if "end_mindrt" in name and "Gradient" in name] != []
    assert [name for name in names if "type_inference" in name] != []


def test_build_error_names_its_line(tmp_path: Path) -> None:
    code = write(tmp_path / "code", program=BROKEN)
    fields = {"program": "program:build", "shards": 2, "shard_batch": 8, "steps": 3}
    with pytest.raises(LocalFailed, match=r"^the build failed: program.py, line \d+: "):
        dump_graphs(fields, code, tmp_path / "graphs")
