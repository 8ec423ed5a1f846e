"""An MLP for the sweep benchmark. It classifies the digits in `params.digits`, or else predicts the next character."""

import numpy as np
from mindspore import nn, ops

CONTEXT, LETTERS = 3, 32
cross_entropy = ops.SparseSoftmaxCrossEntropyWithLogits()


def read_digits(path):
    rows = np.loadtxt(path, delimiter=",", dtype=np.int32)[:1728]
    return (rows[:, :-1] / 16).astype(np.float32), rows[:, -1]


def read_text():
    from pydoc_data.topics import topics

    codes = np.frombuffer(" ".join(topics["specialnames"].split()).encode(), np.uint8) % LETTERS
    windows = np.lib.stride_tricks.sliding_window_view(codes, CONTEXT + 1)[:9216].astype(np.int32)
    return np.eye(LETTERS, dtype=np.float32)[windows[:, :-1]].reshape(len(windows), -1), windows[:, -1]


def loss(logits, labels):
    return cross_entropy(logits, labels)


def sums(logits, labels):
    return (cross_entropy(logits, labels) * labels.shape[0],)


def build(ctx):
    params = ctx.params
    features, labels = read_digits(params["digits"]) if "digits" in params else read_text()
    held_out, width = np.arange(len(labels)) % 6 == 5, params["width"]
    return ctx.Program(
        network=nn.SequentialCell(nn.Dense(features.shape[1], width), nn.ReLU(), nn.Dense(width, int(labels.max()) + 1)),
        loss=loss,
        optimizer=lambda parameters: nn.Momentum(parameters, params["learning_rate"], params["momentum"]),
        dataset=(features[~held_out], labels[~held_out]),
        evaluate=ctx.Evaluation((features[held_out], labels[held_out]), ("loss",), sums),
    )
