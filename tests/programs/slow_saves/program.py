"""A network with a buffer and a frozen weight, whose checkpoints are written slowly and entirely from live memory."""

import os
import threading
import time

import numpy as np
from mindspore import nn, ops

from workers.common.errors import StorageError
from workers.common.storage.checkpoints import checkpoint, staging
from workers.common.storage.folder import FolderStorage
from workers.rank.trainer import Trainer

cross_entropy = ops.SparseSoftmaxCrossEntropyWithLogits()
"""It compiles faster than nn.CrossEntropyLoss."""


def loss(logits, labels):
    return cross_entropy(logits, labels)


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


def hold_second_shard(until):
    """Let rank 1 write no shard before the step after `until`, by when the ranks must report the delay."""
    put_stream = FolderStorage.put_stream
    run_step = Trainer._run_step
    released = threading.Event()

    def put_when_released(storage, key, chunks):
        if key.endswith("piece-1-of-2.safetensors"):
            released.wait()
        return put_stream(storage, key, chunks)

    def release_and_step(trainer):
        if trainer.rank_state.state.step == until:
            assert trainer.rank_state.channel.report.trouble == checkpoint.SLOW
            released.set()
        return run_step(trainer)

    FolderStorage.put_stream = put_when_released
    Trainer._run_step = release_and_step
    checkpoint.FOLDER_WAIT_SECONDS = 0.05
    checkpoint.MAX_WAIT_SECONDS = 0.05
    checkpoint.can_spill = lambda size: True


def build(ctx):
    if "held_until" in ctx.params:
        hold_second_shard(ctx.params["held_until"])
    slow_down_saves(ctx.params.get("failing"))
    frozen, rng = nn.Dense(131, 129), np.random.default_rng(0)
    frozen.weight.requires_grad = False
    return ctx.Program(
        network=nn.SequentialCell(nn.Dense(5, 131), nn.BatchNorm1d(131), frozen, nn.Tanh(), nn.Dense(129, 3)),
        loss=loss,
        optimizer=lambda parameters: nn.Momentum(parameters, 0.1, 0.9),
        # Step 3 has a smaller micro-batch, so it compiles while a checkpoint is being written.
        dataset=(rng.standard_normal((39, 5), np.float32), rng.integers(0, 3, 39, np.int32)),
    )
