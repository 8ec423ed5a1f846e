"""Data-parallel Model.train that Muster resumes. It notes each start in a file of its working directory."""

import time

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore import nn, train
from mindspore.communication import get_group_size, get_rank, init


class Pace(train.Callback):
    """Slows training down enough to pause it before its last step."""

    def on_train_step_end(self, run_context):
        time.sleep(0.05)


ms.set_context(mode=ms.GRAPH_MODE)
ms.set_auto_parallel_context(parallel_mode=ms.ParallelMode.DATA_PARALLEL, gradients_mean=True)
init()
ms.set_seed(1)
if get_rank() == 0:
    with open("starts.txt", "a") as starts:
        starts.write("started\n")
    del starts  # a checkpoint would record the file's absolute path

inputs = np.random.default_rng(0).random((480, 16), np.float32)
columns = (inputs, inputs[:, :10].argmax(axis=1).astype(np.int32))
dataset = ds.NumpySlicesDataset(columns, ["input", "label"], num_shards=get_group_size(), shard_id=get_rank())
network = nn.SequentialCell(nn.Dense(16, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Dense(32, 10))
loss = nn.SoftmaxCrossEntropyWithLogits(sparse=True, reduction="mean")
model = ms.Model(network, loss, nn.Momentum(network.trainable_params(), learning_rate=0.05, momentum=0.9))
model.train(3, dataset.batch(12), callbacks=[Pace()], dataset_sink_mode=False)
