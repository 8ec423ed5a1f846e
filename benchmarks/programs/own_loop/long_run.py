"""An endless own training loop with short compiled steps. It logs every hundredth loss: `long_run.py FILE`."""

import itertools
import sys

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore import nn

ms.set_seed(1)
features = np.random.RandomState(0).rand(16_000, 64).astype(np.float32)
targets = np.tanh(features[:, :10] - features[:, 10:20])
data = ds.NumpySlicesDataset((features, targets), ["x", "y"], shuffle=True).batch(4)
network = nn.SequentialCell(nn.Dense(64, 64), nn.ReLU(), nn.Dense(64, 10))
optimizer = nn.Momentum(network.trainable_params(), 0.001, 0.9)
compute_gradients = ms.value_and_grad(nn.WithLossCell(network, nn.MSELoss()), None, optimizer.parameters)


@ms.jit
def train_step(x, y):
    loss, gradients = compute_gradients(x, y)
    optimizer(gradients)
    return loss


step = 0
with open(sys.argv[1], "w") as log:
    for _ in itertools.count():
        for x, y in data.create_tuple_iterator(num_epochs=1):
            loss = train_step(x, y)
            step += 1
            if step % 100 == 0:
                print(step, loss.item(), file=log, flush=True)
