"""A custom training loop with value_and_grad and a gradient reducer, as in MindSpore's data-parallel tutorial.

It saves its own checkpoints and resumes from the latest one.
"""

import argparse
import glob
import os
import time

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore import nn
from mindspore.communication import get_group_size, get_rank, init

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--pause", type=float, default=0.0)
args = parser.parse_args()

ms.set_context(mode=ms.GRAPH_MODE, device_target="CPU")
ms.set_auto_parallel_context(parallel_mode=ms.ParallelMode.DATA_PARALLEL, gradients_mean=True)
init()
ms.set_seed(1)


class Network(nn.Cell):
    def __init__(self):
        super().__init__()
        self.flatten = nn.Flatten()
        self.fc = nn.Dense(16, 10, weight_init="normal", bias_init="zeros")
        self.relu = nn.ReLU()

    def construct(self, x):
        return self.relu(self.fc(self.flatten(x)))


def create_dataset(batch_size):
    random = np.random.RandomState(0)
    images = random.rand(512, 4, 4).astype(np.float32)
    labels = images.reshape(512, -1)[:, :10].argmax(axis=1).astype(np.int32)
    data = ds.NumpySlicesDataset((images, labels), ["image", "label"], num_shards=get_group_size(), shard_id=get_rank())
    return data.batch(batch_size, drop_remainder=True)


net = Network()
saved = sorted(glob.glob("ckpt/net-*.ckpt"), key=os.path.getmtime)
first = 0
if saved:
    ms.load_param_into_net(net, ms.load_checkpoint(saved[-1]))
    first = int(saved[-1].split("-")[-1].split(".")[0]) + 1
    print(f"go on from {saved[-1]}", flush=True)

data_set = create_dataset(32)
loss_fn = nn.CrossEntropyLoss()
optimizer = nn.SGD(net.trainable_params(), 1e-1)


def forward_fn(data, target):
    logits = net(data)
    loss = loss_fn(logits, target)
    return loss, logits


grad_fn = ms.value_and_grad(forward_fn, None, net.trainable_params(), has_aux=True)
grad_reducer = nn.DistributedGradReducer(optimizer.parameters)

for epoch in range(first, args.epochs):
    i = 0
    for image, label in data_set:
        (loss_value, _), grads = grad_fn(image, label)
        grads = grad_reducer(grads)
        optimizer(grads)
        time.sleep(args.pause)
        if i % 4 == 0:
            print("epoch: %s, step: %s, loss is %s" % (epoch, i, loss_value), flush=True)
        i += 1
    if get_rank() == 0:
        os.makedirs("ckpt", exist_ok=True)
        ms.save_checkpoint(net, f"ckpt/net-{epoch}.ckpt")
