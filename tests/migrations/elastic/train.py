"""Model.train as an elastic script. Its callbacks keep state in Python objects and in files."""

import json
import time
from pathlib import Path

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore import nn, train
from mindspore.communication import get_group_size, get_rank, init


class History(train.Callback):
    """Counts the steps, smooths the loss, and writes both to a log that stays open."""

    def __init__(self):
        self.steps = 0
        self.smoothed = 0.0
        self.log = Path("train.log").open("w")  # noqa: SIM115

    def on_train_step_end(self, run_context):
        self.steps += 1
        self.smoothed += (float(run_context.original_args().net_outputs) - self.smoothed) / 16
        print(self.steps, self.smoothed, file=self.log)
        time.sleep(0.1)  # slow enough to pause the job before its last step


class Average(train.Callback):
    """Saves a checkpoint after each epoch, and adds up a layer's weights."""

    def __init__(self, layer):
        self.layer = layer
        self.total = np.zeros(layer.weight.shape, np.float32)
        self.epochs = []

    def on_train_epoch_end(self, run_context):
        self.epochs.append(run_context.original_args().cur_epoch_num)
        self.total += self.layer.weight.asnumpy()
        ms.save_checkpoint(self.layer, f"epoch-{self.epochs[-1]}.ckpt")


ms.set_context(mode=ms.GRAPH_MODE)
ms.set_auto_parallel_context(parallel_mode=ms.ParallelMode.DATA_PARALLEL, gradients_mean=True)
init()
ms.set_seed(1)
inputs = np.random.default_rng(0).random((96, 8), np.float32)
columns = (inputs, inputs[:, :3].argmax(axis=1).astype(np.int32))
dataset = ds.NumpySlicesDataset(columns, ["input", "label"], num_shards=get_group_size(), shard_id=get_rank())
network = nn.SequentialCell(nn.Dense(8, 12), nn.BatchNorm1d(12), nn.ReLU(), nn.Dropout(p=0.2), nn.Dense(12, 3))
loss = nn.SoftmaxCrossEntropyWithLogits(sparse=True, reduction="mean")
model = ms.Model(network, loss, nn.Momentum(network.trainable_params(), learning_rate=0.05, momentum=0.9))
history = History()
average = Average(network[-1])
model.train(6, dataset.batch(8), callbacks=[history, average], dataset_sink_mode=False)
history.log.close()
summary = {"steps": history.steps, "epochs": average.epochs, "total": average.total.tolist()}
Path("summary.json").write_text(json.dumps(summary))
