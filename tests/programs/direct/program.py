"""A language model with large activations and four partitions, which logs its traffic and waits for each next plan."""

import json
import time
from pathlib import Path

import numpy as np
from mindspore import Parameter, mint, nn

from workers.common.wire.activity import Activity
from workers.compute.device.arrays import LINK
from workers.compute.transport.hccl import TRAFFIC
from workers.rank.hooks import PROGRAM_HOOKS, Hook

VOCABULARY = 13
WIDTH = 15
LENGTH = 1501
PARTS = 4
HELD_STEP = 1


class Partition(nn.Cell):
    def __init__(self):
        super().__init__()
        self.dense = nn.Dense(WIDTH, WIDTH, has_bias=False)

    def construct(self, x, gain, shift):
        return self.dense(x * gain + shift)


class Block(nn.Cell):
    def __init__(self, ctx):
        super().__init__()
        self.gain = Parameter(np.ones(WIDTH, np.float32))
        self.shift = Parameter(np.zeros((1, 1), np.float32))
        self.feed = ctx.Sum([Partition() for _ in range(PARTS)])

    def construct(self, x):
        return x + mint.tanh(self.feed(x, self.gain, self.shift))


class Network(nn.Cell):
    def __init__(self, ctx):
        super().__init__()
        self.embed = ctx.VocabEmbedding(ctx.vocab_table(VOCABULARY, WIDTH, PARTS, "normal"))
        self.block = Block(ctx)
        self.mix = nn.Dense(WIDTH, WIDTH)
        self.score = ctx.VocabCrossEntropy(ctx.vocab_table(VOCABULARY, WIDTH, PARTS, "normal"))

    def construct(self, ids, labels):
        x = self.block(self.embed(ids.reshape(-1)))
        return self.score(self.mix(x), labels)


def install_hook(log, last_generation):
    counted = [0, 0]

    def note(kind, generation):
        totals = [LINK.uploaded + LINK.downloaded, TRAFFIC.sent]
        host, hccl = np.subtract(totals, counted).tolist()
        counted[:] = totals
        entry = {"kind": kind, "generation": generation.plan.generation, "host": host, "hccl": hccl}
        with log.open("a") as file:
            file.write(json.dumps(entry) + "\n")

    class Logger(Hook):
        steps = 0

        def before_step(self):
            note("between" if self.steps else "entry", self._generation)
            number = self._generation.plan.generation
            with self._rank_state.page.within(Activity.IDLE):
                while self.steps == HELD_STEP and self._rank_state.channel.newest_plan() == number < last_generation:
                    time.sleep(0.01)

        def after_update(self):
            note(f"step {self.steps}", self._generation)
            self.steps += 1

    PROGRAM_HOOKS[:] = [Logger]


def build(ctx):
    if log := ctx.params.get("log"):
        install_hook(Path(log), ctx.params["generations"])
    tokens = np.random.default_rng(5).integers(0, VOCABULARY, (12, LENGTH)).astype(np.int32)
    labels = (tokens * 5 + 1) % VOCABULARY
    return ctx.Program(
        network=Network(ctx),
        dataset=(tokens, labels),
        evaluate=ctx.Evaluation((tokens[:4], labels[:4])),
        optimizer=lambda parameters: ctx.AdamW(parameters, learning_rate=0.003),
    )
