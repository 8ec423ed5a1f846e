"""An endless `muster.script` loop, whose rank 0 appends the digest of its state to a file: `train.py FILE`."""

import hashlib
import itertools
import os
import sys
import time

import mindspore as ms
import numpy as np
from mindspore import nn
from muster import script

ms.set_seed(1)
network = nn.Dense(8, 1)
optimizer = nn.Momentum(network.trainable_params(), 0.001, 0.9)
loss_fn = nn.MSELoss()
step = ms.value_and_grad(lambda x, y: loss_fn(network(x), y), None, optimizer.parameters)


def record(event):
    state = b"".join(each.asnumpy().tobytes() for each in (*optimizer.parameters, *optimizer.moments))
    if os.environ["RANK_ID"] == "0":
        with open(sys.argv[1], "a") as file:
            file.write(f"{event} {hashlib.sha256(state).hexdigest()}\n")


first = script.resume(network, optimizer)
record("start")
for number in itertools.count(first):
    x = ms.Tensor(np.random.RandomState(number).rand(16, 8).astype(np.float32))
    loss, gradients = step(x, x.sum(axis=1, keepdims=True))
    optimizer(gradients)
    record("step")
    time.sleep(0.5)
    script.step(loss=loss)
