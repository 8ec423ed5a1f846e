"""The acceptance run's program. It trains slowly while the file `params.hold` exists, to leave time for faults."""

import os
import time
from typing import Any

import numpy as np
import reference
from mindspore import nn
from network import build_network, build_optimizer

HOLD_SECONDS = 0.5
"""Delay per micro-batch. With four of them, the steps of a single rank outlast the default startup timeout."""


def build(ctx: Any) -> Any:
    """Return the program."""
    hold = ctx.params.get("hold")
    width = ctx.params.get("width", reference.WIDTH)
    if probe := ctx.params.get("probe"):
        from workers.tools.hccl_probe import install_probe

        install_probe(**probe)

    def collate_slowly(items: list[tuple[np.ndarray, np.ndarray]]) -> tuple[np.ndarray, ...]:
        if os.path.exists(hold):
            time.sleep(HOLD_SECONDS)
        return tuple(np.stack(column) for column in zip(*items, strict=True))

    return ctx.Program(
        network=build_network(width, ctx.Sum),
        loss=nn.MSELoss(),
        optimizer=lambda parameters: build_optimizer(parameters, width),
        dataset=reference.make_dataset(ctx.params.get("samples", reference.SAMPLES)),
        collate=collate_slowly if hold else None,
        prefetch=False,
    )
