"""Frozen layers that read their pretrained weights in different ways, behind one trained layer."""

import numpy as np
from mindspore import Parameter, nn, ops
from mindspore.common.initializer import initializer

WIDTH, LAYERS, VOCABULARY = 259, 4, 75


class Frozen(nn.Cell):
    def __init__(self):
        super().__init__()
        self.weight = Parameter(initializer("zeros", (WIDTH, WIDTH)), requires_grad=False)

    def construct(self, x):
        return ops.tanh(ops.matmul(x, self.weight))


class Views(Frozen):
    def construct(self, x):
        return ops.tanh(ops.matmul(x, self.weight.T)) * self.weight[5] + x


class Returned(Frozen):
    def construct(self, x):
        return self.weight.reshape(-1)


class Written(Frozen):
    def construct(self, x):
        ops.assign(self.weight, self.weight * 2)
        return ops.matmul(x, self.weight)


class Scale(nn.Cell):
    def construct(self, x):
        return x * 0.5

    def bprop(self, x, out, gradient):
        return ((gradient * 0.5).reshape(x.shape),)


class Unread(Frozen):
    """Has intermediate results of the size of its weight, which the backward pass does not need."""

    def __init__(self):
        super().__init__()
        self.scale = Scale()

    def construct(self, x):
        return self.scale(ops.tile(x, (100, 1)))[: x.shape[0]].copy()


class Network(nn.Cell):
    def __init__(self, embedding, case):
        super().__init__()
        self.embedding, self.trained, self.case = embedding, nn.Dense(WIDTH, WIDTH), case
        kind = {"unread": Unread, "views": Views, "returned": Returned, "written": Written}.get(case, Frozen)
        self.layers = nn.CellList([kind() for _ in range(LAYERS)])

    def construct(self, ids):
        x = self.trained(self.embedding(ids))
        for layer in self.layers:
            x = x + x * layer(x)[:WIDTH] if self.case == "returned" else layer(x)
        return x + self.layers[2].weight[0] if self.case == "foreign" else x


def build(ctx):
    table = ctx.vocab_table(VOCABULARY, WIDTH, 2)
    for part in table:
        part.requires_grad = False
    ctx.bind_weight("table", table)
    network = Network(ctx.VocabEmbedding(table, padding_idx=3), ctx.params.get("case"))
    if ctx.params.get("half_storage", True):
        ctx.keep_stored_dtype(list(network.get_parameters()))
    ids = np.arange(3, VOCABULARY, 6, dtype=np.int32)
    return ctx.Program(
        network=network,
        loss=ctx.VocabCrossEntropy(table, chunk_size=16),
        optimizer=lambda parameters: nn.SGD(parameters, 0.1),
        dataset=(ids, ids[::-1].copy()),
        weights=ctx.params["weights"],
    )
