"""A script whose options break the job's adoption of it. They change nothing in a process without that adoption."""

import importlib
import socket
import sys
import time
from pathlib import Path

import mindspore as ms
import numpy as np
from mindspore import dataset as ds
from mindspore import nn, ops, train

OPTIONS = dict(item.partition("=")[::2] for item in sys.argv[1:])
ms.set_context(mode=ms.GRAPH_MODE if "graph" in OPTIONS else ms.PYNATIVE_MODE)
importlib.import_module(OPTIONS.get("import", "sys"))


def break_job(module, path, wrap):
    if "workers.compute.elastic.adoption" in sys.modules:
        owner, name = path.split(".")
        kind = getattr(sys.modules[f"workers.{module}"], owner)
        setattr(kind, name, wrap(getattr(kind, name)))


def apply_half(apply):
    return lambda model, factor, observe: apply(model, factor / np.float32(2), observe)


def report_twice(end_step):
    return lambda loop, step, outputs: end_step(loop, step, outputs * 2)


def omit_callbacks(begin_epoch):
    return lambda loop, index: loop.context.original_args().update(cur_epoch_num=index + 1)


FAULTS = {
    "update": ("compute.engine.model", "Model.apply", apply_half),
    "loss": ("compute.elastic.callbacks", "CallbackLoop._end_step", report_twice),
    "callback": ("compute.elastic.callbacks", "CallbackLoop._begin_epoch", omit_callbacks),
    "map": ("data.nodes", "MapNode.apply", lambda _: lambda node, row: row),
}
if "fault" in OPTIONS:
    break_job(*FAULTS[OPTIONS["fault"]])


class Net(nn.Cell):
    """The first bias has a zero gradient, whose rounding errors Adam turns into full steps."""

    def __init__(self):
        super().__init__()
        self.first = nn.Dense(6, 16)
        self.norm = nn.BatchNorm1d(16)
        self.dropout = nn.Dropout(p=0.25)
        self.last = nn.Dense(16, 2)

    def construct(self, x):
        hidden = self.dropout(ops.relu(self.norm(self.first(x))))
        return self.last(ops.dropout(hidden, 0.1, self.training))


class Freezing(train.Callback):
    def on_train_epoch_begin(self, context):
        network.norm.set_train(context.original_args().cur_epoch_num < 2)


class Uploading(train.Callback):
    def on_train_epoch_end(self, context):
        print("uploading")  # noqa: T201
        with Path(OPTIONS["log"]).open("a") as log:
            log.write("epoch\n")
        socket.create_connection(("127.0.0.1", int(OPTIONS["port"]))).close()


workers = int(OPTIONS.get("workers", "1"))
if workers > 1:
    ms.communication.init()
    ms.set_auto_parallel_context(parallel_mode="data_parallel", gradients_mean=True)
features = (
    np.random.default_rng(time.time_ns() if "clock" in OPTIONS else 0).normal(size=(24 * workers, 6)).astype(np.float32)
)
data = ds.NumpySlicesDataset((features, features[:, :2]), ["x", "y"], num_shards=workers, shard_id=0)
data = data.map(np.tanh, "y").batch(8)
network = Net()
callbacks = [Freezing()] if OPTIONS.get("fault") == "callback" else [Uploading()] if "port" in OPTIONS else []
train.Model(network, nn.MSELoss(), nn.Adam(network.trainable_params(), 0.01)).train(6, data, callbacks)
