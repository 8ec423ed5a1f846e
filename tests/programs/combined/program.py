"""A small regression with dropout that trains for one epoch, so that each sample belongs to one step.

`params.nan_steps` lists the steps that get a NaN input. `params.gate` names a file that holds a step. Beyond that
step, the job gets slower and slower, so it neither ends nor stops responding while a test waits for something.
"""

import time
from pathlib import Path

import numpy as np
from mindspore import nn

from workers.numerics.sampling import Sampling

MICRO_BATCHES, FEATURES, HELD_OUT = 4, 6, 16
DELAY_SECONDS = 0.01
"""The delay of a micro-batch is this times the square of its distance from the gate, in steps."""


def make_samples(count, seed):
    inputs = np.random.default_rng(seed).standard_normal((count, FEATURES)).astype(np.float32)
    return inputs, np.tanh(inputs[:, :1] - inputs[:, 1:2])


def make_throttle(gate, steps_by_label):
    """Return a `count_tokens` function that sleeps. Unlike a dataset, it runs neither ahead nor in the reference."""

    def count_tokens(inputs, labels):
        step = steps_by_label.get(labels.tobytes(), 0)  # the search for a bad sample makes other batches
        began = time.monotonic()
        while time.monotonic() - began < DELAY_SECONDS * max(0, step - int(gate.read_text())) ** 2:
            time.sleep(0.05)
        return len(labels)

    return count_tokens


def build(ctx):
    sampling = Sampling(ctx.steps * ctx.batch, MICRO_BATCHES, ctx.batch // MICRO_BATCHES, ctx.seed)
    inputs, labels = make_samples(sampling.length, 0)
    for step in ctx.params.get("nan_steps", ()):
        inputs[sampling.ids(step - 1, 2)[1]] = np.nan
    throttle = None
    if "gate" in ctx.params:
        steps_by_label = {
            labels[sampling.ids(index, micro_batch)].tobytes(): index + 1
            for index in range(ctx.steps)
            for micro_batch in range(MICRO_BATCHES)
        }
        throttle = make_throttle(Path(ctx.params["gate"]), steps_by_label)
    return ctx.Program(
        network=nn.SequentialCell(nn.Dense(FEATURES, 8, activation="tanh"), nn.Dropout(p=0.1), nn.Dense(8, 1)),
        loss=nn.MSELoss(),
        optimizer=lambda parameters: nn.Momentum(parameters, ctx.params.get("learning_rate", 0.02), 0.9),
        dataset=(inputs, labels),
        evaluate=ctx.Evaluation(make_samples(HELD_OUT, 1)),
        count_tokens=throttle,
    )
