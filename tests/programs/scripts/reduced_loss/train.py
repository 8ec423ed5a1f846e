"""A network with its own training step and an explicit all-reduce of the loss, as in manual parallelism."""

import argparse
import time

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore import nn, ops, train
from mindspore.communication import get_group_size, get_rank, init

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=2)
parser.add_argument("--pause", type=float, default=0.0)
args = parser.parse_args()
init()
ms.set_auto_parallel_context(parallel_mode="data_parallel", gradients_mean=True)
ms.set_seed(1)


class ReducedLoss(nn.Cell):
    def __init__(self, network):
        super().__init__()
        self.network = network
        self.loss = nn.MSELoss()
        self.all_reduce = ops.AllReduce(ops.ReduceOp.SUM)
        self.ranks = get_group_size()

    def construct(self, data, label):
        return self.all_reduce(self.loss(self.network(data), label)) / self.ranks


def samples():
    random = np.random.RandomState(get_rank())
    for _ in range(240 // get_group_size()):
        data = random.rand(8).astype(np.float32)
        yield data, data.sum(keepdims=True)


class Pause(train.Callback):
    def on_train_step_end(self, run_context):
        time.sleep(args.pause)


network = nn.SequentialCell(nn.Dense(8, 16), nn.ReLU(), nn.Dense(16, 1))
optimizer = nn.Adam(network.trainable_params(), 0.01)
step = nn.TrainOneStepCell(ReducedLoss(network), optimizer)
data = ds.GeneratorDataset(samples, ["data", "label"], shuffle=False).batch(10)
train.Model(step).train(args.epochs, data, callbacks=Pause(), dataset_sink_mode=True)
