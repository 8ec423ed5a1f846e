"""A PyNative own training loop of the size of MindSpore's quick start, on synthetic images: `classifier.py FILE`.

The file receives the seconds per step of a short and of a whole epoch, and a digest of the final weights.
"""

import json
import sys
import time
import zlib

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore import nn

BATCHES = 100
WARM_UP_BATCHES = 10

ms.set_seed(1)
pixels = np.random.RandomState(0).randint(0, 256, (BATCHES * 64, 28, 28, 1), np.uint8)
digits = pixels[:, 0, :10, 0].argmax(axis=1).astype(np.int32)
scaling = [ds.vision.Rescale(1 / 255, 0), ds.vision.Normalize([0.5], [0.3]), ds.vision.HWC2CHW()]
data = ds.NumpySlicesDataset((pixels, digits), ["pixels", "digit"], shuffle=True).map(scaling, "pixels").batch(64)
hidden = nn.Dense(784, 512), nn.ReLU(), nn.Dense(512, 512), nn.ReLU()
network = nn.SequentialCell(nn.Flatten(), *hidden, nn.Dense(512, 10)).set_train()
criterion = nn.CrossEntropyLoss()
optimizer = nn.SGD(network.trainable_params(), 0.01)
compute_gradients = ms.value_and_grad(lambda x, y: criterion(network(x), y), None, optimizer.parameters)

seconds = []
for epoch, batches in enumerate([data.take(WARM_UP_BATCHES), data]):
    started = time.perf_counter()
    for step, (x, y) in enumerate(batches.create_tuple_iterator(num_epochs=1), 1):
        loss, gradients = compute_gradients(x, y)
        optimizer(gradients)
        if step % 100 == 0:
            print(f"epoch {epoch}, step {step}, loss {loss.item():.4f}")
    seconds.append((time.perf_counter() - started) / step)

digest = zlib.crc32(b"".join(weight.asnumpy().tobytes() for weight in network.trainable_params()))
with open(sys.argv[1], "w") as file:
    json.dump({"seconds": seconds, "weights": digest}, file)
