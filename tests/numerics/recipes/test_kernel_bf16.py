"""The operators of the CPU kernels in bf16 keep in fp32 what is not a matrix product."""

import numpy as np
import pytest

from tests.support.kernel_cases import compute_softmax, draw
from workers.kernels.bindings import Arithmetic, Kernels
from workers.kernels.library import load_library

pytestmark = pytest.mark.mindspore


@pytest.fixture
def kernels():
    return Kernels(load_library(), 1, Arithmetic.ROUNDED)


def test_sums_and_a_bias_gradient_do_not_round_their_terms(kernels):
    from workers.compute.operators.kernels.functions import add_along
    from workers.compute.operators.kernels.products import Linear, Projection

    d_y = draw(np.random.default_rng(0), 7, 3)
    projection = Projection(np.ones((3, 2), np.float32), np.zeros(3, np.float32))
    linear = Linear(kernels, [projection])
    linear.wanted = False, *Projection(weight=False, bias=True, scale=False)
    for sums in add_along(kernels, d_y, 0)[0], linear.backward([d_y], None, None)[2].asnumpy():
        np.testing.assert_allclose(sums, d_y.sum(0, float), atol=1e-6)


def test_a_frozen_head_gives_an_accurate_gradient_for_a_well_predicted_token(kernels):
    from workers.compute.operators.kernels.head import Logits

    table = draw(np.random.default_rng(0), 11, 33)
    targets = np.array([2, 7])
    hidden = 1.2 * table[targets]
    weights = compute_softmax(hidden.astype(float) @ table.T)
    assert (weights[[0, 1], targets] > 0.999).all()
    logits = Logits(kernels, table, targets)
    logits.wanted = True, False
    _, saved = logits.forward(hidden, table)
    found, _ = logits.backward([np.array([[1, -1], [1, -1]], np.float32)], *saved)
    expected = weights @ table - table[targets]
    assert np.linalg.norm(found - expected) < 0.1 * np.linalg.norm(expected)


def test_a_sigmoid_router_computes_its_logits_in_fp32(kernels):
    """The routers in bundles of 0.6.0 ask for that only with `to_float`."""
    from mindspore import Parameter, float32, nn

    from workers.compute.operators.kernels.operators import KernelOperators
    from workers.recipes.finetune.models.backends.kernel_functions import KernelFunctions

    rng = np.random.default_rng(0)
    x = draw(rng, 7, 33)
    weight = draw(rng, 5, 33)
    router, other = (nn.Dense(33, 5, Parameter(weight), has_bias=False) for _ in range(2))
    operators = KernelOperators(kernels)
    operators.keep_layers_in_fp32(nn.SequentialCell([router.to_float(float32), other]), None)
    project = KernelFunctions(operators).project
    expected = x.astype(float) @ weight.T
    np.testing.assert_allclose(project(x, router.weight), expected, atol=1e-5)
    assert np.abs(project(x, other.weight) - expected).max() > 1e-3, "other projections round these operands"
