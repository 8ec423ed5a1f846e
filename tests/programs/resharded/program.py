"""A tiny language model with a tied embedding, for layout changes within the rank processes."""

import numpy as np
from faults import install_faults
from mindspore import nn, ops

VOCABULARY, WIDTH = 24, 16
cross_entropy = ops.SparseSoftmaxCrossEntropyWithLogits()


class Block(nn.Cell):
    def __init__(self, ctx, hidden):
        super().__init__()
        parts = [nn.SequentialCell(nn.Dense(WIDTH, hidden), nn.ReLU(), nn.Dense(hidden, WIDTH)) for _ in range(2)]
        self.feed, self.drop = ctx.Sum(parts), nn.Dropout(p=0.1)

    def construct(self, x):
        return x + self.drop(self.feed(x))


class Head(nn.Cell):
    def __init__(self, table):
        super().__init__()
        self.table = table

    def construct(self, x):
        return ops.matmul(x, self.table.T)


def loss(logits, labels):
    return ops.cross_entropy(logits, labels)


def sparse_loss(logits, labels):
    return cross_entropy(logits, labels)


def keep_gradients(gradients):
    return gradients


def build(ctx):
    if folder := ctx.params.get("faults"):
        install_faults(folder)
    tokens = np.random.default_rng(5).integers(0, VOCABULARY, 400).astype(np.int32)
    embedding = nn.Embedding(VOCABULARY, WIDTH)
    blocks = [Block(ctx, ctx.params.get("hidden", 12)) for _ in range(2)]
    optimizer = ctx.AdamW if ctx.params.get("fused") else nn.Adam
    return ctx.Program(
        network=nn.SequentialCell(embedding, *blocks, Head(embedding.embedding_table)),
        loss=sparse_loss if ctx.params.get("sparse_loss") else loss,
        dataset=(tokens, (tokens * 5 + 1) % VOCABULARY),
        clip_norm=1.0,
        on_gradients=keep_gradients if ctx.params.get("hook") else None,
        optimizer=lambda parameters: optimizer(parameters, learning_rate=0.003),
    )
