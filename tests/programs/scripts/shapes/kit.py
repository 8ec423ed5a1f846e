"""Tiny data and networks for the script shapes, and the points at which a test can interrupt them."""

import hashlib
import json
import os
import threading
import time

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore import nn, train


def arrays(seed=0, count=24):
    rng = np.random.RandomState(seed)
    x = rng.randn(count, 8).astype(np.float32)
    return x, (x[:, :3] + rng.randn(count, 3)).argmax(1).astype(np.int32)


def data(seed=0, **options):
    """Three batches per epoch."""
    count = 24 * options.get("num_shards", 1)
    return ds.NumpySlicesDataset(arrays(seed, count), ["x", "y"], shuffle=True, **options).batch(8)


def build(*layers, rate=0.02):
    net = nn.SequentialCell(nn.Dense(8, 5), *layers, nn.Dense(5, 3))
    optimizer = nn.Momentum(net.trainable_params(), rate, 0.9)
    return net, optimizer, ms.Model(net, nn.CrossEntropyLoss(), optimizer, metrics={"loss"})


def digest(tensors):
    return hashlib.sha256(b"".join(item.asnumpy().tobytes() for item in tensors)).hexdigest()


def report(net, optimizer, **more):
    point("end")
    result = {"weights": digest(net.get_parameters()), "updates": int(optimizer.global_step.asnumpy()[0]), **more}
    with open(f"result-{os.environ.get('RANK_ID', '0')}.json", "w") as file:
        json.dump(result, file, default=repr)


def point(name):
    """Wait here if the test wants to interrupt the script. It uses no Python state and opens no file."""
    if os.environ.get("RANK_ID", "0") != "0":
        return
    print("POINT", name, flush=True)
    if name == os.environ.get("FAULT_POINT"):
        for thread in threading.enumerate():
            if thread.name in ("saver", "witness"):
                thread.join()
        os.mkdir(os.environ["FAULT_GATE"])
        while os.path.exists(os.environ["FAULT_GATE"]):
            time.sleep(0.01)


class Points(train.Callback):
    def __init__(self, call=0):
        self.call = call

    def on_train_step_begin(self, context):
        point(f"{self.call}/step-{context.original_args().cur_step_num}")

    def on_train_epoch_end(self, context):
        point(f"{self.call}/epoch-{context.original_args().cur_epoch_num}")


def on(**hooks):
    """Return a callback whose hooks, such as `step_end`, receive the callback parameters."""

    def method(hook):
        return lambda self, context: hook(context.original_args())

    return type("Hooks", (train.Callback,), {f"on_train_{name}": method(hook) for name, hook in hooks.items()})()
