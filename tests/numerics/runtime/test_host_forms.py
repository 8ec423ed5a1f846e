"""The operators that compute in host memory give the bits of their portable forms."""

import numpy as np
import pytest
from mindspore import Tensor

from tests.numerics.runtime.test_long_context import POSITIONS, draw
from workers.compute.device.arrays import LINK
from workers.compute.operators.attention import BlockwiseAttention
from workers.recipes.finetune.models.backends import host_routing
from workers.recipes.finetune.models.experts import MoveRows, sort_choices, to_indexes

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("small_blocks")]


@pytest.fixture
def small_blocks(monkeypatch):
    monkeypatch.setattr(host_routing, "BLOCK_ELEMENTS", 100)


def compute_bytes(cell, *inputs):
    """Return the bytes of a cell's output and gradients, and of its inputs afterwards."""
    out = cell.construct(*inputs)
    [gradient] = draw(out.shape, scale=3)
    found = out, *cell.bprop(*inputs, out, gradient), gradient, *inputs
    return [each.asnumpy().tobytes() for each in found if isinstance(each, Tensor)]


def test_routing_with_padded_rows_and_experts_of_other_partitions():
    choices = np.random.default_rng(0).integers(-1, 4, (67, 3))
    _, sources, rows = sort_choices(choices.ravel(), 3)
    inputs = *draw((67, 19)), to_indexes([sources // 3]), to_indexes(rows.reshape(67, 3).T)
    assert compute_bytes(MoveRows(), *inputs) == compute_bytes(host_routing.HostMoveRows(), *inputs)


@pytest.mark.parametrize("case", POSITIONS)
def test_attention(case, monkeypatch):
    inputs = *draw((2, 6, 13, 4), (2, 2, 13, 4), (2, 2, 13, 5)), Tensor(np.array(POSITIONS[case]))
    in_place = compute_bytes(BlockwiseAttention(3, None), *inputs)
    monkeypatch.setattr(LINK, "is_copying", True)
    assert compute_bytes(BlockwiseAttention(3, None), *inputs) == in_place
