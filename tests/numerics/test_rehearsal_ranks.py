"""The small form of the rehearsal's Real ranks level."""

import pytest

from benchmarks.rehearsing.real_ranks import Size, list_shapes, measure
from benchmarks.report import Report
from tests.fork_servers import SERVERS

pytestmark = pytest.mark.mindspore


def test_lora_on_experts_survives_kills_and_a_rescale(monkeypatch):
    qwen = Size(layers=48, experts=128)
    assert len(list_shapes(Size())) == len(list_shapes(qwen)) == 18_867, "the tensors in the files of Qwen3-30B-A3B"
    monkeypatch.setattr("workers.numerics.grid.MAX_MESH", 1)  # the hierarchical all-reduce
    report = Report("rehearsal", ())
    measure(report, Size(ranks=4, layers=1, experts=16), SERVERS)
    assert [is_met for _, is_met, _ in report.goals] == [True], report.goals
