"""A small language model with blockwise attention and chunked cross-entropy, on packed and masked samples."""

import numpy as np
from mindspore import nn
from mindspore.common.initializer import Normal

VOCAB_SIZE, WIDTH, LENGTH = 23, 8, 11


class Heads(nn.Cell):
    def __init__(self, ctx):
        super().__init__()
        self.project, self.attend = nn.Dense(WIDTH, WIDTH), ctx.BlockwiseAttention(block_size=4)

    def construct(self, x, positions):
        heads = self.project(x).reshape(-1, LENGTH, 2, WIDTH // 2).swapaxes(1, 2)
        return self.attend(heads, heads[:, :1], heads[:, 1:], positions).swapaxes(1, 2).reshape(x.shape)


class Layer(nn.Cell):
    def __init__(self, ctx):
        super().__init__()
        self.attention = ctx.Sum([Heads(ctx), Heads(ctx)])

    def construct(self, x, positions):
        return x + self.attention(x, positions)


class Model(nn.Cell):
    """Contains its loss, so that mixed precision and recomputation apply to that too."""

    def __init__(self, ctx):
        super().__init__()
        table = ctx.vocab_table(VOCAB_SIZE, WIDTH, 2, Normal(1.0))
        self.embed = ctx.VocabEmbedding(table)
        self.layers = nn.CellList([Layer(ctx), Layer(ctx)])
        self.loss = ctx.VocabCrossEntropy(table, chunk_size=8)

    def construct(self, ids, positions, labels):
        x = self.embed(ids)
        for layer in self.layers:
            x = layer(x, positions)
        return self.loss(x, labels)


def build(ctx):
    rng = np.random.default_rng(0)
    ids, labels = rng.integers(0, VOCAB_SIZE, (2, 8, LENGTH), np.int32)
    labels[rng.random(labels.shape) < 0.4] = -100
    positions = (np.arange(LENGTH) % rng.integers(3, 15, (8, 1))).astype(np.int32)
    return ctx.Program(Model(ctx), lambda parameters: nn.SGD(parameters, 0.1), (ids, positions, labels))
