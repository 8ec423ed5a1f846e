"""`ctx.slice` distributes no layers whose partitions depend on each other later in training."""

import mindspore as ms
import numpy as np
import pytest
from mindspore import Parameter, Tensor, nn, ops

from workers.compute.tensor_parallel.slicing import plan_slices
from workers.program import Program

pytestmark = [pytest.mark.mindspore]
X = np.random.default_rng(0).standard_normal((4, 8), np.float32)


def whole(hidden):
    return hidden.abs().mean(1, keep_dims=True)


TERMS = {
    "zero gate": lambda cell, x, hidden: cell.gate * whole(hidden),
    "late ramp": lambda cell, x, hidden: ops.relu(cell.age - 10) * whole(hidden),
    "late switch": lambda cell, x, hidden: ops.where(cell.age > 5000, whole(hidden), ops.zeros((4, 1))),
    "zero layer": lambda cell, x, hidden: cell.modulation(x) * whole(hidden),
    "masked samples": lambda cell, x, hidden: (x > 100).astype(ms.float32) * whole(hidden),
    "training only": lambda cell, x, hidden: whole(hidden) if cell.training else 0,
    "random gate": lambda cell, x, hidden: cell.gate * ops.dropout(whole(hidden), 0.1, training=cell.training),
}
HARMLESS = {
    "gated input": lambda cell, x, hidden: cell.gate * cell.age * x,
    "random input": lambda cell, x, hidden: ops.dropout(x, 0.5, training=cell.training),
}


class Block(nn.Cell):
    def __init__(self, term):
        super().__init__()
        self.up = nn.Dense(8, 16)
        self.down = nn.Dense(16, 8)
        self.modulation = nn.Dense(8, 8, weight_init="zeros", bias_init="zeros")
        self.gate = Parameter(Tensor([0.0], ms.float32))
        self.age = Parameter(Tensor([0.0], ms.float32), requires_grad=False)
        self.term = term

    def construct(self, x):
        hidden = ops.tanh(self.up(x))
        output = self.down(hidden) + self.term(self, x, hidden)
        if self.training:
            ops.assign_add(self.age, ops.ones_like(self.age))
        return output


@pytest.mark.parametrize(
    "name",
    [
        *(pytest.param(name, marks=pytest.mark.sample(3)) for name in TERMS),
        *(pytest.param(name, marks=pytest.mark.sample(1, group="harmless terms")) for name in HARMLESS),
    ],
)
def test_latent_dependencies_keep_all_slices_on_every_rank(name):
    network = Block((TERMS | HARMLESS)[name])
    before = [item.asnumpy().copy() for item in network.get_parameters()]
    layers = {path: cell for path, cell in network.cells_and_names() if isinstance(cell, nn.Dense)}
    plan = plan_slices(Program(network, nn.SGD, (X,), buffers={"age": "mean"}), layers, layers, [X], 2, ())
    assert plan.paths() == {"up", "down"}, "the slices stay those of earlier checkpoints"
    assert plan.replicated == (plan.paths() if name in TERMS else set())
    assert all(map(np.array_equal, before, (item.asnumpy() for item in network.get_parameters())))
