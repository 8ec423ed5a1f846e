"""A network with a buffer and a frozen weight, whose checkpoints are written slowly and entirely from live memory."""

import os
import time

import numpy as np
from mindspore import nn

from workers.common.errors import StorageError
from workers.common.storage import staging
from workers.common.storage.folder import FolderStorage


def slow_down_saves(failing):
    """`failing`: the shards whose keys contain this text fail after their data is consumed."""
    put_stream, staging.STAGING_BYTES = FolderStorage.put_stream, 0

    def delay(key, chunks):
        time.sleep(0.1)
        yield from chunks
        if failing and failing in key:
            time.sleep(0.5)
            raise StorageError(os.strerror(28))

    def put_slowly(storage, key, chunks):
        return put_stream(storage, key, delay(key, chunks) if key.endswith(".safetensors") else chunks)

    FolderStorage.put_stream = put_slowly


def build(ctx):
    slow_down_saves(ctx.params.get("failing"))
    frozen, rng = nn.Dense(131, 129), np.random.default_rng(0)
    frozen.weight.requires_grad = False
    return ctx.Program(
        network=nn.SequentialCell(nn.Dense(5, 131), nn.BatchNorm1d(131), frozen, nn.Tanh(), nn.Dense(129, 3)),
        loss=nn.CrossEntropyLoss(),
        optimizer=lambda parameters: nn.Momentum(parameters, 0.1, 0.9),
        # Step 3 has a smaller micro-batch, so it compiles while a checkpoint is being written.
        dataset=(rng.standard_normal((39, 5), np.float32), rng.integers(0, 3, 39, np.int32)),
    )
