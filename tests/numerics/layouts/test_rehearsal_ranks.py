"""The small form of the rehearsal's Real ranks level."""

import pytest

from benchmarks.studies.rehearsal.real_ranks import Size, list_shapes, measure
from tests.support.fork_servers import SERVERS

pytestmark = pytest.mark.mindspore


def test_lora_on_experts_survives_kills_and_a_rescale(monkeypatch):
    qwen = Size(layers=48, experts=128)
    assert len(list_shapes(Size())) == len(list_shapes(qwen)) == 18_867, "the tensors in the files of Qwen3-30B-A3B"
    monkeypatch.setattr("workers.numerics.grid.MAX_MESH", 1)  # the hierarchical all-reduce
    measure(Size(ranks=4, layers=1, experts=16), SERVERS)  # raises unless all hashes equal that of one rank
