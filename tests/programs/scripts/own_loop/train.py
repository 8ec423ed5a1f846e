"""An own loop without checkpoints: `train.py PATH`. It trains slowly while the file PATH.slow exists."""

import hashlib
import os
import sys
import time

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore import nn

ms.set_seed(1)
rng = np.random.RandomState(0)
features = rng.randn(64, 8).astype(np.float32)
data = ds.NumpySlicesDataset((features, features[:, :3].argmax(1).astype(np.int32)), ["x", "y"], shuffle=True).batch(8)
net = nn.SequentialCell(nn.Dense(8, 5), nn.ReLU(), nn.Dense(5, 3))
optimizer = nn.Momentum(net.trainable_params(), 0.05, 0.9)
criterion = nn.CrossEntropyLoss()
differentiate = ms.value_and_grad(lambda x, y: criterion(net(x), y), None, optimizer.parameters)

rate = 0.05
best = float("inf")
with open("losses.txt", "w") as log:
    for epoch in range(40):
        total = 0.0
        for x, y in data.create_tuple_iterator(num_epochs=1):
            loss, gradients = differentiate(x, y)
            optimizer(gradients)
            total += float(loss)
            time.sleep(0.2 * os.path.exists(f"{sys.argv[1]}.slow"))
        if total > 0.8 * best:
            rate *= 0.9
            optimizer.learning_rate.set_data(ms.Tensor(rate, ms.float32))
        best = min(best, total)
        print(epoch, total, file=log)
        print("EPOCH", epoch, flush=True)
print("WEIGHTS", hashlib.sha256(b"".join(each.asnumpy().tobytes() for each in net.get_parameters())).hexdigest())
