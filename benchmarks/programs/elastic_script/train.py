"""A plain MindSpore script that trains LeNet-5 on images of CIFAR's size, and writes its step times and weights."""

import argparse
import json
import time
from pathlib import Path

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore import nn, train
from mindspore.communication import get_group_size, get_rank, init
from mindspore.dataset import vision

STEPS = 50
BATCH_SIZE = 32

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path)
parser.add_argument("--epochs", type=int, default=4)
parser.add_argument("--augment", action="store_true")
args = parser.parse_args()
ms.set_context(mode=ms.GRAPH_MODE)
ms.set_auto_parallel_context(parallel_mode="data_parallel", gradients_mean=True)
init()
ms.set_seed(1)


class Clock(train.Callback):
    def __init__(self):
        super().__init__()
        self.times = []

    def on_train_step_end(self, run_context):
        self.times.append(time.monotonic())


rng = np.random.default_rng(0)
images = rng.integers(0, 256, (STEPS * BATCH_SIZE * get_group_size(), 32, 32, 3), np.uint8)
labels = rng.integers(0, 10, len(images), np.int32)
data = ds.NumpySlicesDataset((images, labels), ["x", "y"], shuffle=False, num_shards=get_group_size(), shard_id=get_rank())
transforms = [vision.Rescale(1 / 255, 0), vision.Normalize([0.5] * 3, [0.25] * 3), vision.HWC2CHW()]
if args.augment:
    transforms = [vision.RandomCrop(32, 4), vision.RandomHorizontalFlip(), *transforms]
data = data.map(transforms, "x").batch(BATCH_SIZE)
network = nn.SequentialCell(
    *(nn.Conv2d(3, 6, 5, pad_mode="valid"), nn.ReLU(), nn.MaxPool2d(2, 2)),
    *(nn.Conv2d(6, 16, 5, pad_mode="valid"), nn.ReLU(), nn.MaxPool2d(2, 2)),
    *(nn.Flatten(), nn.Dense(400, 120), nn.ReLU(), nn.Dense(120, 84), nn.ReLU(), nn.Dense(84, 10)),
)
optimizer = nn.Momentum(network.trainable_params(), 0.001, 0.9)
clock = Clock()
ms.Model(network, nn.CrossEntropyLoss(), optimizer).train(args.epochs, data, callbacks=[train.LossMonitor(), clock])
if get_rank() == 0:
    weights = np.concatenate([item.asnumpy().ravel() for item in network.trainable_params()])
    args.out.write_text(json.dumps({"times": clock.times, "weights": weights.tolist()}))
