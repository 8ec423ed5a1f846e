"""Small networks with odd sizes whose exports are loaded in plain MindSpore. `params.kind` selects one."""

import numpy as np
from mindspore import Parameter, nn, ops

WIDTH, HEADS, VOCABULARY, CLASSES = 6, 3, 1001, 5
_rng = np.random.default_rng(1)
TOKENS = _rng.integers(0, VOCABULARY, (28, 3)).astype(np.int32)
FEATURES = _rng.standard_normal((28, WIDTH)).astype(np.float32)
LABELS = _rng.integers(0, CLASSES, 28).astype(np.int32)


class Attention(nn.Cell):
    """Attention with a fused QKV projection, averaged over the sequence."""

    def __init__(self):
        super().__init__()
        self.qkv, self.proj = nn.Dense(WIDTH, 3 * WIDTH), nn.Dense(WIDTH, WIDTH)

    def construct(self, x):
        query, key, value = self.qkv(x).reshape(x.shape[0], x.shape[1], 3, HEADS, -1).transpose(2, 0, 3, 1, 4)
        mixed = ops.bmm(ops.softmax(ops.bmm(query, key.swapaxes(-1, -2)), -1), value)
        return (x + self.proj(mixed.transpose(0, 2, 1, 3).reshape(x.shape))).mean(1)


class Residual(nn.Cell):
    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def construct(self, x):
        return x + self.inner(x)


class Loss(nn.Cell):
    """A loss whose parameter has the name of one in the network."""

    def __init__(self):
        super().__init__()
        self.shift = Parameter(np.zeros(1, np.float32), name="2.gamma")
        self.entropy = ops.SparseSoftmaxCrossEntropyWithLogits()  # compiles faster than nn.CrossEntropyLoss

    def construct(self, logits, labels):
        return self.entropy(logits * (1 + self.shift), labels)


def make_mlp(hidden, *between, has_bias=True):
    first, second = nn.Dense(WIDTH, hidden, has_bias=has_bias), nn.Dense(hidden, WIDTH, has_bias=has_bias)
    return nn.SequentialCell(first, *between, nn.Tanh(), second)


def make_network(kind, make_sum):
    norm, head = nn.LayerNorm((WIDTH,)), nn.Dense(WIDTH, CLASSES)
    if kind == "mixed":
        mlp = make_mlp(11, nn.Dropout(p=0.1))
        mlp[0].weight.requires_grad = False
        return nn.SequentialCell(nn.Embedding(VOCABULARY, WIDTH, embedding_table="he_normal"), Attention(), norm, mlp, nn.BatchNorm1d(WIDTH), head)
    if kind == "tied":
        embedding, head = nn.Embedding(VOCABULARY, WIDTH), nn.Dense(WIDTH, VOCABULARY)
        head.weight = embedding.embedding_table
        return nn.SequentialCell(embedding, Attention(), norm, head)
    if kind == "residual":
        return nn.SequentialCell(norm, Residual(nn.Dense(WIDTH, WIDTH)), head)
    body = {
        "mlp": lambda: make_mlp(11),
        "square": lambda: make_mlp(3 * WIDTH),
        "square_no_bias": lambda: make_mlp(3 * WIDTH, has_bias=False),
        "inner_norm": lambda: make_mlp(11, nn.BatchNorm1d(11)),
        "sum": lambda: make_sum([make_mlp(hidden) for hidden in (3, 4, 5)]),
    }[kind]()
    return nn.SequentialCell(body, nn.Tanh(), norm, head)


def get_inputs(kind):
    return TOKENS if kind in ("mixed", "tied") else FEATURES


def sum_squares(logits, labels):
    return (((logits - labels.expand_dims(1)) ** 2).sum(),)


def normalize(gradients):
    """Depends on each gradient's position and whole norm."""
    return tuple([item / (item * item).sum().sqrt() / (index + 1) for index, item in enumerate(gradients)])


def freeze_second_layer(gradients):
    """Fails unless it gets one gradient per parameter."""
    weight, bias, frozen, second_bias, gamma, beta, head, head_bias = gradients
    return weight, bias, frozen * ops.zeros((WIDTH, 11)), second_bias, gamma, beta, head, head_bias


def clip(gradients):
    return ops.clip_by_global_norm(gradients, 0.1)


HOOKS = {hook.__name__: hook for hook in (normalize, freeze_second_layer, clip)}


def build(ctx):
    kind = ctx.params["kind"]
    network, data = make_network(kind, ctx.Sum), (get_inputs(kind), LABELS)
    if kind != "sum" and (parts := ctx.params.get("parts", 3)):
        ctx.slice(network, parts)
    return ctx.Program(
        network=network,
        loss=Loss() if ctx.params.get("loss_weights") else nn.CrossEntropyLoss(),
        optimizer=lambda parameters: nn.Momentum(parameters, 0.1, 0.9),
        dataset=data,
        on_gradients=HOOKS.get(ctx.params.get("hook")),
        evaluate=ctx.Evaluation(data, ("squares",), sum_squares),
    )
