"""The scoreboard's GPT: 4 blocks, hidden size 256, 4 heads and sequence length 128."""


import numpy as np
from mindspore import nn, ops

CONTEXT, WIDTH, HEADS, BLOCKS, LETTERS = 128, 256, 4, 4, 96


class Gelu(nn.Cell):
    """As in examples/topics_gpt."""

    def construct(self, x):
        return x * ops.sigmoid(1.5957691216 * (x + 0.044715 * x * x * x))


class Attention(nn.Cell):
    """Causal attention."""

    def __init__(self):
        super().__init__()
        self.size = WIDTH // HEADS
        self.mix = nn.Dense(WIDTH, 3 * WIDTH)
        self.out = nn.Dense(WIDTH, WIDTH, has_bias=False)
        self.mask = ops.triu(ops.full((CONTEXT, CONTEXT), -1e9), 1)

    def construct(self, x):
        batch = x.shape[0]
        mixed = self.mix(x).reshape(batch, CONTEXT, 3, HEADS, self.size).transpose(2, 0, 3, 1, 4)
        scores = ops.matmul(mixed[0], mixed[1].swapaxes(-1, -2)) * self.size**-0.5 + self.mask
        return self.out(ops.matmul(ops.softmax(scores, -1), mixed[2]).transpose(0, 2, 1, 3).reshape(batch, CONTEXT, WIDTH))


class Residual(nn.Cell):
    """A pre-norm residual sublayer."""

    def __init__(self, inner):
        super().__init__()
        self.norm, self.inner = nn.LayerNorm((WIDTH,)), inner

    def construct(self, x):
        return x + self.inner(self.norm(x))


def feed():
    return nn.SequentialCell(nn.Dense(WIDTH, 4 * WIDTH), Gelu(), nn.Dense(4 * WIDTH, WIDTH, has_bias=False))


class Embed(nn.Cell):
    """Token and position embeddings."""

    def __init__(self):
        super().__init__()
        self.letters, self.places = nn.Embedding(LETTERS, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.positions = ops.arange(CONTEXT)

    def construct(self, codes):
        return self.letters(codes) + self.places(self.positions)


def loss(logits, targets):
    return ops.cross_entropy(logits.reshape(-1, LETTERS), targets.reshape(-1))


def build(ctx):
    cells = [Embed()]
    for _ in range(BLOCKS):
        cells += [Residual(Attention()), Residual(feed())]
    cells.append(nn.SequentialCell(nn.LayerNorm((WIDTH,)), nn.Dense(WIDTH, LETTERS, has_bias=False)))
    codes = np.random.default_rng(3).integers(0, LETTERS, (512, CONTEXT)).astype(np.int32)
    return ctx.Program(
        network=nn.SequentialCell(*cells), loss=loss, optimizer=lambda parameters: nn.Adam(parameters, 0.001),
        dataset=(codes, np.roll(codes, -1, 1)),
    )
