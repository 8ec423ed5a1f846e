"""A plain MindSpore script that logs the end time, number and weights digest of each step: `train.py FILE`."""

import sys
import time
import zlib

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore import nn, train
from mindspore.communication import get_group_size, get_rank, init

ms.set_context(mode=ms.GRAPH_MODE)
ms.set_auto_parallel_context(parallel_mode="data_parallel", gradients_mean=True)
init()
ms.set_seed(1)


class Clock(train.Callback):
    def on_train_step_end(self, run_context):
        if get_rank() == 0:
            step = run_context.original_args().cur_step_num
            digest = zlib.crc32(b"".join(weight.asnumpy().tobytes() for weight in network.trainable_params()))
            with open(sys.argv[1], "a") as file:
                file.write(f"{time.time()} {step} {digest:08x}\n")
        time.sleep(0.05)


images = np.random.RandomState(0).rand(640, 64).astype(np.float32)
labels = images[:, :10].argmax(axis=1).astype(np.int32)
data = ds.NumpySlicesDataset((images, labels), ["x", "y"], num_shards=get_group_size(), shard_id=get_rank()).batch(16)
network = nn.SequentialCell(nn.Dense(64, 256), nn.ReLU(), nn.Dense(256, 10))
optimizer = nn.Momentum(network.trainable_params(), 0.01, 0.9)
model = ms.Model(network, nn.CrossEntropyLoss(), optimizer)
model.train(10000, data, callbacks=[Clock()])
