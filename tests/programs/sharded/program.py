"""A small language model with each kind of parameter that weight sharding treats differently.

`params.rare` names what the network does for flagged samples, of which the first micro-batch has none. The file
`params.gate` holds the step at which the ranks wait.
"""

import time
from pathlib import Path

import mindspore as ms
import numpy as np
from mindspore import Parameter, nn, ops
from mindspore.common.initializer import Normal, initializer

from workers.compute.engine import weight_exchange
from workers.compute.transport import host
from workers.rank.trainer import Trainer

VOCABULARY, WIDTH, HIDDEN = 150, 48, 400
SAMPLES = 34
"""The last step of an epoch has two micro-batches."""
POISONED = 21


def make_matrix(rows, columns, is_trained=True):
    return Parameter(initializer(Normal(0.1), (rows, columns)), requires_grad=is_trained)


class Feed(nn.Cell):
    def __init__(self, is_trained=True):
        super().__init__()
        self.up = make_matrix(WIDTH, HIDDEN, is_trained)
        self.down = make_matrix(HIDDEN, WIDTH, is_trained)

    def construct(self, x):
        return ops.matmul(ops.tanh(ops.matmul(x, self.up)), self.down)


class Layer(nn.Cell):
    def __init__(self, inner):
        super().__init__()
        self.inner = inner
        self.dropout = nn.Dropout(p=0.1)

    def construct(self, x):
        return x + self.dropout(self.inner(x))


class Offset(nn.Cell):
    """Returns its weight, which later blocks read after the buffer has been reused."""

    def __init__(self):
        super().__init__()
        self.up = make_matrix(WIDTH, HIDDEN)
        self.down = make_matrix(HIDDEN, WIDTH)

    def construct(self, x):
        return x * 0.9, self.up, self.down


class Embed(nn.Cell):
    def __init__(self, table):
        super().__init__()
        self.table = table

    def construct(self, ids):
        return ops.gather(self.table, ids, 0)


class Head(Embed):
    def construct(self, x):
        return ops.matmul(x, self.table.T)


class Intruder(Layer):
    """Misbehaves within a block."""

    def __init__(self, inner, rare, others):
        super().__init__(inner)
        self.rare = rare
        self.find_other = lambda: others[0].inner.up

    def construct(self, x, is_flagged):
        if is_flagged and self.rare == "foreign":
            x = x * ops.stop_gradient(self.find_other() > 0).float().mean()
        if is_flagged and self.rare == "write":
            ops.assign_add(self.inner.up, ops.ones_like(self.inner.up))
        if is_flagged and self.rare == "set_data":
            self.inner.up.set_data(ops.ones_like(self.inner.up))
        if self.rare == "channel":
            self.kept = x * 2
        return x + self.inner(x)


class Network(nn.Cell):
    def __init__(self, ctx, rare):
        super().__init__()
        self.rare = rare
        self.scale = Parameter(initializer("ones", WIDTH))
        self.base = Embed(make_matrix(VOCABULARY * 3, WIDTH, is_trained=False))
        self.embed = Embed(make_matrix(VOCABULARY, WIDTH))
        self.offset = Offset()
        layers = [Layer(Feed()), Layer(Feed(is_trained=False)), Layer(ctx.Sum([Feed(), Feed()])), Layer(Feed())]
        self.layers = nn.CellList(layers)
        self.intruder = Intruder(Feed(is_trained=False), rare, layers[1:2])
        self.norm = nn.BatchNorm1d(WIDTH)
        self.spare = Layer(Feed())
        self.head = Head(self.embed.table)

    def construct(self, ids, flags):
        is_flagged = bool(self.rare) and bool(flags.asnumpy().any())
        rare = self.rare if is_flagged else ""
        x = self.base(ids) + self.embed(ids) * self.scale
        x, up, down = self.offset(x)
        for index in {"skip": (0, 3, 3), "reorder": (1, 0, 2, 3)}.get(rare, range(4)):
            x = self.layers[index](x)
        if rare == "skip":
            x = self.spare(x)
        if rare == "between":
            x = x * self.layers[1].inner.down[0]
        x = self.norm(self.intruder(x, is_flagged))
        return self.head(x + ops.matmul(ops.matmul(x, up), down) * 0.1) * ops.exp(flags * 0)


def loss(logits, labels):
    return ops.cross_entropy(logits.astype(ms.float32), labels)


def install_gate(gate):
    run_step = Trainer._run_step

    def wait_and_step(trainer):
        while trainer.rank_state.state.step >= int(gate.read_text() or 0):
            trainer.generation.group.poll()
            time.sleep(0.02)
        return run_step(trainer)

    Trainer._run_step = wait_and_step


def build(ctx):
    # Each matrix then takes several chunks, and each owner receives from one rank at a time.
    host.CHUNK_BYTES = 1 << 16
    weight_exchange.HOST_STAGING_BYTES = 1 << 16
    weight_exchange.DEVICE_STAGING_BYTES = 1 << 16
    if gate := ctx.params.get("gate"):
        install_gate(Path(gate))
    ids = np.random.default_rng(5).integers(0, VOCABULARY, SAMPLES).astype(np.int32)
    flags = (np.arange(SAMPLES)[:, None] % 6 == 3).astype(np.float32)
    labels = (ids * 7 + 1) % VOCABULARY
    held_out = ids[:17], flags[:17].copy(), labels[:17]
    if ctx.params.get("poisoned"):
        flags[POISONED] = np.nan
    return ctx.Program(
        network=Network(ctx, ctx.params.get("rare", "")),
        loss=loss,
        dataset=(ids, flags, labels),
        drop_remainder=bool(ctx.params.get("drops")),
        evaluate=ctx.Evaluation(held_out),
        clip_norm=1.0,
        ema_decay=ctx.params.get("ema_decay"),
        optimizer=lambda parameters: ctx.AdamW(parameters, learning_rate=0.003),
    )
