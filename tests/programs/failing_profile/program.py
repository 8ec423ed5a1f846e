"""A small network. With `params.fails`, its cost profile fails within a trace, as on a device without free memory."""

from unittest.mock import Mock, patch

import numpy as np
from mindspore import nn

from workers.rank.preparation import block_costs


def build(ctx):
    if ctx.params.get("fails"):
        failure = patch.object(block_costs.TracingPass, "check_side_effects", Mock(side_effect=RuntimeError("no memory")))
        block_costs.run_trace = failure(block_costs.run_trace)
    samples = np.random.default_rng(0).standard_normal((2, 64, 7), np.float32)
    return ctx.Program(
        network=nn.SequentialCell(nn.Dense(7, 9), nn.BatchNorm1d(9), nn.Dense(9, 7)),
        loss=nn.MSELoss(),
        optimizer=lambda weights: ctx.AdamW(weights, 1e-2),
        dataset=tuple(samples),
    )
