"""Plain MindSpore training loops and optimizers, as cases for the comparison with the CPU."""

from functools import cache, partial

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, mint, nn, ops
from mindspore.mint.nn import functional
from mindspore.ops import auto_generate as generated

from tests.cann.comparisons import draw, forward

STEPS = 3
RATE = 0.02
DECAY = 0.1
TOKENS = np.random.default_rng(0).integers(0, 11, (2, 10))
HEADS = 2
WIDTH = 16


def train_convolutional_network(images, is_graph=False):
    layers = nn.Conv2d(2, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.MaxPool2d(2, 2), nn.Flatten(), nn.Dense(36, 3)
    network = nn.SequentialCell(*layers).set_train()
    weights = network.trainable_params()
    for seed, weight in enumerate(weights):
        weight.set_data(Tensor(0.3 * draw(weight.shape, seed)))
    optimizer = nn.Adam(weights, RATE)
    labels = Tensor(np.arange(len(images)) % 3, ms.int32)

    def compute_loss(batch):
        return ops.cross_entropy(network(batch), labels)

    differentiate = ms.value_and_grad(compute_loss, None, weights)

    def step(batch):
        loss, gradients = differentiate(batch)
        optimizer(gradients)
        return loss

    run = ms.jit(step) if is_graph else step
    return [run(images) for _ in range(STEPS)], list(network.get_parameters())


class Transformer(nn.Cell):
    """One decoder layer in float32, from elementary operators."""

    def __init__(self):
        super().__init__()
        shapes = (11, WIDTH), (WIDTH,), (WIDTH, 3 * WIDTH), (WIDTH, 4 * WIDTH), (2 * WIDTH, WIDTH)
        self.weights = ms.ParameterTuple(
            Parameter(Tensor(0.25 * draw(shape, seed)), f"w{seed}") for seed, shape in enumerate(shapes)
        )
        angles = np.arange(9)[:, None] * np.tile(0.5 ** np.arange(4), 2)
        self.cos = Tensor(np.cos(angles)[None, None], ms.float32)
        self.sin = Tensor(np.sin(angles)[None, None], ms.float32)
        self.mask = Tensor(~np.tri(9, dtype=bool))
        self.dtype = ms.float32

    def construct(self, tokens, labels):
        table, gain, attention, up, down = [weight.to(self.dtype) for weight in self.weights]
        x = self.embed(tokens, table)
        heads = ops.matmul(self.normalize(x, gain), attention).reshape(2, 9, 3 * HEADS, -1).swapaxes(1, 2)
        query, key, value = ops.split(heads, HEADS, 1)
        x = x + self.attend(self.rotate(query), self.rotate(key), value).swapaxes(1, 2).reshape(x.shape)
        x = x + ops.matmul(self.gate(ops.matmul(self.normalize(x, gain), up)), down)
        return self.score(ops.matmul(x.reshape(-1, WIDTH), table.T).to(ms.float32), labels.reshape(-1))

    def embed(self, tokens, table):
        return ops.gather(table, tokens, 0)

    def normalize(self, x, gain):
        return x * ops.rsqrt((x * x).mean(-1, keep_dims=True) + 1e-6) * gain

    def rotate(self, x):
        first, second = ops.split(x, 4, -1)
        return x * self.cos + ops.cat([-second, first], -1) * self.sin

    def attend(self, query, key, value):
        return ops.softmax(ops.masked_fill(query @ key.swapaxes(2, 3), self.mask, -1e9), -1) @ value

    def gate(self, x):
        gate, value = ops.split(x, 2 * WIDTH, -1)
        return ops.silu(gate) * value

    def score(self, logits, labels):
        return ops.cross_entropy(logits, labels.to(ms.int32))


class FusedTransformer(Transformer):
    """The same layer in bfloat16, from Ascend's fused operators."""

    def __init__(self):
        super().__init__()
        self.dtype = ms.bfloat16

    def embed(self, tokens, table):
        return functional.embedding(tokens, table)

    def normalize(self, x, gain):
        return ops.rms_norm(x, gain)[0]

    def rotate(self, x):
        return ops.rotary_position_embedding(x, self.cos.to(x.dtype), self.sin.to(x.dtype))

    def attend(self, query, key, value):
        return ops.flash_attention_score(query, key, value, HEADS, attn_mask=self.mask, input_layout="BNSD")

    def gate(self, x):
        return ops.swiglu(x)

    def score(self, logits, labels):
        return generated.cross_entropy_loss_op(logits, labels)[0].sum()


def train_transformer(create=FusedTransformer, is_graph=False):
    """Return the losses, and the change of each weight."""
    network = create()
    initial = [weight.asnumpy().copy() for weight in network.weights]
    differentiate = ms.value_and_grad(network, None, network.weights)
    run = ms.jit(differentiate) if is_graph else differentiate
    losses = []
    for _ in range(STEPS):
        loss, gradients = run(Tensor(TOKENS[:, :-1]), Tensor(TOKENS[:, 1:]))
        losses.append(loss)
        for weight, gradient in zip(network.weights, gradients, strict=True):
            ops.assign_sub(weight, 0.3 * gradient)
    return losses, [weight.asnumpy() - before for weight, before in zip(network.weights, initial, strict=True)]


def create_state(x):
    """Return a weight, and two tensors of optimizer state."""
    return [Parameter(values * 1, f"state{index}") for index, values in enumerate([x, x * 0.1, x * x + 1])]


def apply_optimizers(x, gradient):
    """Return the state after two updates by each optimizer that MindSpore has for both devices."""
    rate, momentum = (Tensor(value, ms.float32) for value in (RATE, 0.9))
    is_first = Parameter(ops.ones_like(x), "is_first")
    velocity = Parameter(ops.zeros_like(x), "velocity")
    updates = [
        lambda w, m, v: ops.Adam(use_nesterov=True)(w, m, v, 0.5, 0.7, RATE, 0.9, 0.99, 1e-3, gradient),
        lambda w, m, v: ops.AdamWeightDecay()(w, m, v, RATE, 0.9, 0.99, 1e-3, DECAY, gradient),
        lambda w, m, v: ops.ApplyAdaMax()(w, m, v, 0.5, RATE, 0.9, 0.99, 1e-3, gradient),
        lambda w, m, v: ops.ApplyAdagrad()(w, v, rate, gradient),
        lambda w, m, v: ops.ApplyMomentum()(w, m, rate, gradient, momentum),
        lambda w, m, v: ops.ApplyRMSProp()(
            w, v, m, rate, gradient, 0.9, 0.5, 1e-10
        ),  # the CPU applies epsilon differently
        lambda w, m, v: ops.SGD(0.2)(w, gradient, rate, velocity, momentum, is_first),
        lambda w, m, v: (ops.assign_add(w, gradient), ops.assign(m, gradient)),
    ]
    states = [create_state(x) for _ in updates]
    for update, state in [*zip(updates, states, strict=True)] * 2:
        update(*state)
    return states


def apply_adamw_and_lamb(x, gradient):
    weights = [Parameter(x * 1, name) for name in ("adamw", "lamb")]
    adamw = mint.optim.AdamW(weights[:1], RATE, eps=1e-3, weight_decay=DECAY)
    lamb = nn.Lamb(weights[1:], RATE, eps=1e-3, weight_decay=DECAY)
    for factor in 1, -3:
        adamw((gradient * factor,))
        lamb((gradient * factor,))
    return [weight - x for weight in weights]


def apply_adamw_and_lamb_by_formula(x, gradient):
    weights = np.array([x.asnumpy()] * 2, float)
    mean = 0
    square = 0
    for step, slope in enumerate([gradient.asnumpy(), -3 * gradient.asnumpy()], 1):
        mean = 0.9 * mean + 0.1 * slope
        square = 0.999 * square + 0.001 * slope**2
        directions = mean / (1 - 0.9**step) / (np.sqrt(square / (1 - 0.999**step)) + 1e-3) + DECAY * weights
        directions[1] *= np.linalg.norm(weights[1]) / np.linalg.norm(directions[1])
        weights -= RATE * directions
    return list(weights - x.asnumpy())


@cache
def train_transformer_by_formula():
    return train_transformer(Transformer)


def build_training_cases(mode, is_graph):
    return {
        f"convolutional network, {mode}": forward(
            partial(train_convolutional_network, is_graph=is_graph),
            (5, 2, 7, 6),
            formula=train_convolutional_network,
            tolerance=1e-3,
        ),
        f"transformer, {mode}": forward(
            partial(train_transformer, is_graph=is_graph),
            formula=train_transformer_by_formula,
            tolerance=5e-2,
        ),
    }


TRAINING = {
    "optimizers": forward(apply_optimizers, (5, 7), (5, 7)),
    "AdamW and LAMB": forward(
        apply_adamw_and_lamb, (5, 7), (5, 7), formula=apply_adamw_and_lamb_by_formula, tolerance=1e-4
    ),
    **build_training_cases("PyNative", False),
    **build_training_cases("graph", True),
}
