"""A small regression with dropout that trains for one epoch, so that each sample belongs to one step.

`params.nan_steps` lists the steps that get a NaN input, and `params.spike_steps` those that get an outlier as a label.
`params.mixture` reads two equally difficult sources in two phases, and `params.parts` partitions the last layer.

`params.gate` names a file that holds a step. Beyond that step, the job gets slower and slower, so it neither ends nor
stops responding while a test waits for something.
"""

import time
from pathlib import Path

import numpy as np
from mindspore import nn

from workers.numerics.sampling import Sampling

MICRO_BATCHES, FEATURES, HELD_OUT = 4, 6, 16
DELAY_SECONDS = 0.01
"""The delay of a micro-batch is this times the square of its distance from the gate, in steps."""
WEIGHTS = {"first": 3, "second": 1}
PHASES = {60: {"first": 1, "second": 2}}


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


def split_sources(inputs, labels):
    return dict(zip(WEIGHTS, zip(np.split(inputs, 2), np.split(labels, 2))))


def list_rows(ctx, inputs, labels):
    """Return the rows that the job reads, by step index and micro-batch."""
    length = ctx.steps * ctx.batch
    if ctx.params.get("mixture"):
        from workers.data.mixture import create_mixture  # release 0.3.0 lacks it, and runs this program too

        sources = split_sources(inputs, labels)
        stream = create_mixture(sources, WEIGHTS, PHASES, batch=ctx.batch, seed=ctx.seed, shuffle=True).train
        rows = [each.row + length * (each.source == "second") for each in map(stream.locate, range(length))]
    else:
        sampling = Sampling(length, MICRO_BATCHES, ctx.batch // MICRO_BATCHES, ctx.seed)
        rows = [sampling.ids(index, micro_batch) for index in range(ctx.steps) for micro_batch in range(MICRO_BATCHES)]
    return np.reshape(rows, (ctx.steps, MICRO_BATCHES, -1))


def create_network(ctx):
    hidden = nn.Dense(FEATURES, 8, activation="tanh")
    parts = [nn.Dense(8, 1) for _ in range(ctx.params.get("parts", 1))]
    return nn.SequentialCell(hidden, nn.Dropout(p=0.1), ctx.Sum(parts) if len(parts) > 1 else parts[0])


def build(ctx):
    is_mixture = ctx.params.get("mixture", False)
    inputs, labels = make_samples(ctx.steps * ctx.batch * (len(WEIGHTS) if is_mixture else 1), 0)
    rows = list_rows(ctx, inputs, labels)
    for step in ctx.params.get("nan_steps", ()):
        inputs[rows[step - 1, 2, 1]] = np.nan
    for step in ctx.params.get("spike_steps", ()):
        labels[rows[step - 1, 2, 1]] = 100
    throttle = None
    if "gate" in ctx.params:
        steps_by_label = {
            labels[rows[index, micro_batch]].tobytes(): index + 1
            for index in range(ctx.steps)
            for micro_batch in range(MICRO_BATCHES)
        }
        throttle = make_throttle(Path(ctx.params["gate"]), steps_by_label)
    return ctx.Program(
        network=create_network(ctx),
        loss=nn.MSELoss(),
        optimizer=lambda parameters: nn.Momentum(parameters, ctx.params.get("learning_rate", 0.02), 0.9),
        dataset=ctx.mixture(split_sources(inputs, labels), WEIGHTS, PHASES).train if is_mixture else (inputs, labels),
        evaluate=ctx.Evaluation(make_samples(HELD_OUT, 1)),
        count_tokens=throttle,
    )
