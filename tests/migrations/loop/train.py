"""A custom training loop that opts in to Muster's checkpoints. It notes the first step of each start in a file."""

import time

import mindspore as ms
import numpy as np
from mindspore import nn

from muster import script

ms.set_seed(1)
network = nn.SequentialCell(nn.Dense(8, 12), nn.ReLU(), nn.Dense(12, 3))
optimizer = nn.Adam(network.trainable_params(), learning_rate=0.01)
criterion = nn.SoftmaxCrossEntropyWithLogits(sparse=True, reduction="mean")
differentiate = ms.value_and_grad(lambda x, y: criterion(network(x), y), None, optimizer.parameters)

first = script.resume(network, optimizer)
with open("starts.txt", "a") as starts:
    starts.write(f"{first}\n")
for step in range(first, 40):
    inputs = np.random.default_rng(step).random((8, 8), np.float32)
    loss, gradients = differentiate(ms.Tensor(inputs), ms.Tensor(inputs[:, :3].argmax(axis=1), ms.int32))
    optimizer(gradients)
    script.step(loss=loss)
    time.sleep(0.1)  # slow enough to pause the job before its last step
ms.save_checkpoint(network, "final.ckpt")
