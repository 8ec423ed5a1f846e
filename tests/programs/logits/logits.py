"""Wraps a classifier example: trains only its head, and reports the logits of a few samples as evaluation metrics."""

from dataclasses import replace

import numpy as np
import program
from mindspore import ops

SAMPLES = 4


def select_logits(logits, one_hot):
    """Place each sample's logits in its own row. Muster divides the sums by the number of samples."""
    return ops.unstack(SAMPLES * ops.matmul(one_hot.T, logits).reshape(-1))


def build(ctx):
    built = program.build(ctx)
    *body, weight, bias = built.network.trainable_params()
    for parameter in body:
        parameter.requires_grad = False
    *inputs, _ = map(np.stack, zip(*(built.evaluate.dataset[index] for index in range(SAMPLES))))
    np.savez(ctx.params["inputs"], *inputs)
    names = tuple(f"logit_{index}" for index in range(SAMPLES * bias.size))
    evaluate = ctx.Evaluation((*inputs, np.eye(SAMPLES, dtype=np.float32)), names, select_logits)
    # The large learning rate gives logits of a trained model's size in one step.
    return replace(built, evaluate=evaluate, optimizer=lambda weights: ctx.AdamW(weights, 0.02))
