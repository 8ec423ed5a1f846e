"""A custom training loop that uses `muster.script` for progress and checkpoints: `train.py STEPS PAUSE`."""

import sys
import time

import mindspore as ms
import numpy as np
from mindspore import nn
from muster import script

ms.set_seed(1)
network = nn.Dense(8, 1)
optimizer = nn.Momentum(network.trainable_params(), 0.01, 0.9)
loss_fn = nn.MSELoss()
step = ms.value_and_grad(lambda x, y: loss_fn(network(x), y), None, optimizer.parameters)

for number in range(script.resume(network, optimizer), int(sys.argv[1])):
    random = np.random.RandomState(number)
    x = ms.Tensor(random.rand(16, 8).astype(np.float32))
    loss, gradients = step(x, x.sum(axis=1, keepdims=True))
    optimizer(gradients)
    time.sleep(float(sys.argv[2]))
    script.step(loss=loss)
