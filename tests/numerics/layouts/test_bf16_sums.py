"""The host adds the bfloat16 partial sums of tensor parallelism with the bits of bfloat16 additions."""

from itertools import pairwise

import mindspore as ms
import numpy as np
import pytest

from workers.compute.device.arithmetic import list_operands
from workers.compute.device.arrays import to_numpy_type
from workers.numerics.reduction import combine, combine_below, cover
from workers.numerics.rounding import CHUNK, combine_bf16, pack_bf16

pytestmark = pytest.mark.slow
BFLOAT16 = to_numpy_type(ms.bfloat16)


def test_edge_cases_match_mindspores_type():
    left, right = list_operands(BFLOAT16)
    with np.errstate(all="ignore"):
        expected = left + right
    found = combine_bf16(2, {(0, 1): left, (1, 2): right})
    is_nan = np.isnan(expected.astype(np.float32))
    assert np.array_equal(np.isnan(found.astype(np.float32)), is_nan)
    assert found[~is_nan].tobytes() == expected[~is_nan].tobytes()


@pytest.mark.parametrize("bounds", [(0, 1, 2, 3, 4, 5, 6, 7), (0, 4, 7), (0, 3, 5, 7)])
def test_the_sum_does_not_depend_on_which_additions_the_ranks_have_done(bounds):
    values = np.random.default_rng(0).standard_normal((7, 3, CHUNK // 2 + 1), np.float32)
    leaves = {(index, index + 1): pack_bf16(value).view(BFLOAT16) for index, value in enumerate(values)}
    nodes = [node for begin, end in pairwise(bounds) for node in cover(7, begin, end)]
    found = combine_bf16(7, {node: combine_below(node, leaves, np.add) for node in nodes})
    assert (found.dtype, found.shape) == (BFLOAT16, values.shape[1:])
    assert found.tobytes() == combine(7, leaves, np.add).tobytes()
