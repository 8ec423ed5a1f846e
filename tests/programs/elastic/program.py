"""A tiny language model that every layout can split, with a tied embedding, for tests/numerics/devices/hccl_faults.py."""

from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, nn, ops
from orders import follow_orders

VOCABULARY = 24
WIDTH = 16


class Block(nn.Cell):
    """A residual sum of two layers."""

    def __init__(self, ctx: Any) -> None:
        super().__init__()
        self.feed = ctx.Sum([nn.Dense(WIDTH, WIDTH, has_bias=False) for _ in range(2)])

    def construct(self, x: Tensor) -> Tensor:
        """Apply the block."""
        return x + self.feed(x)


class Head(nn.Cell):
    """The embedding table as the output projection."""

    def __init__(self, table: Parameter) -> None:
        super().__init__()
        self.table = table

    def construct(self, x: Tensor) -> Tensor:
        """Return the logits."""
        return ops.matmul(x, self.table.T)


def compute_loss(logits: Tensor, labels: Tensor) -> Tensor:
    """Return the mean cross-entropy."""
    return ops.cross_entropy(logits, labels)


def build(ctx: Any) -> Any:
    """Return the program."""
    if folder := ctx.params.get("orders"):
        follow_orders(folder)
    tokens = np.random.default_rng(5).integers(0, VOCABULARY, 400).astype(np.int32)
    embedding = nn.Embedding(VOCABULARY, WIDTH)
    return ctx.Program(
        network=nn.SequentialCell(embedding, Block(ctx), Block(ctx), Head(embedding.embedding_table)),
        loss=compute_loss,
        dataset=(tokens, (tokens * 5 + 1) % VOCABULARY),
        clip_norm=1.0,
        optimizer=lambda parameters: ctx.AdamW(parameters, learning_rate=0.003),
    )
