"""A small network with dropout on a small fixed dataset; params make it misbehave."""

import os
import signal
import threading
import time

import numpy as np
from mindspore import nn, ops


cross_entropy = ops.SparseSoftmaxCrossEntropyWithLogits()
"""The operator itself: ops.cross_entropy compiles for a second more, in each rank of hundreds."""


class Network(nn.Cell):
    def __init__(self, width):
        super().__init__()
        self.dense1 = nn.Dense(12, width)
        self.dropout = nn.Dropout(p=0.2)
        self.dense2 = nn.Dense(width, 4)

    def construct(self, x):
        return self.dense2(self.dropout(ops.relu(self.dense1(x))))


def data(count):
    """Return fixed samples. No batch size divides 101, so with that count each rank also compiles a partial batch."""
    random = np.random.default_rng(5)
    return random.standard_normal((count, 12)).astype(np.float32), random.integers(0, 4, count).astype(np.int32)


def is_first(folder):
    """Whether this process is the first one to ask."""
    try:
        os.close(os.open(f"{folder}/taken", os.O_CREAT | os.O_EXCL))
    except FileExistsError:
        return False
    return True


def faulty(fault, bad, folder, pause):
    """A transform that does harm when it sees the sample `bad`, or drags where a file in `folder` names its process."""

    def transform(item, rng):
        x, y = item
        if fault == "slow":
            time.sleep(0.002)
        elif fault == "talk":
            print(f"a sample that begins with {x[0]:.3f}", flush=True)
        elif fault == "drag":
            time.sleep(0.006 if os.path.exists(f"{folder}/{os.getpid()}") else 0.002)
        elif fault == "held":
            time.sleep(pause if os.path.exists(f"{folder}/held") else 0)
        elif fault == "storage":
            while os.path.exists(f"{folder}/away"):
                time.sleep(0.05)
        elif np.array_equal(x, bad):
            if fault == "raise":
                raise ValueError("sample 50 is bad")
            if fault == "exit":
                os._exit(0)
            if fault == "segv":
                os.kill(os.getpid(), signal.SIGSEGV)
            if fault == "flood":
                for _ in range(200):
                    print("x" * 1_000_000)
            if fault == "nan":
                x = x * np.float32(3e38)
            if fault == "spin" and is_first(folder):
                print("here it goes round and round", flush=True)
                while True:
                    pass
            if fault == "deadlock" and is_first(folder):
                lock = threading.Lock()
                lock.acquire()
                lock.acquire()
        return x, y

    return transform


class Slow:
    """The samples again, each of which takes a tenth of a second of computing to make."""

    def __len__(self):
        return 101

    def __getitem__(self, index):
        until = time.process_time() + 0.1
        while time.process_time() < until:
            pass
        x, y = data(101)
        return x[index], y[index]


def loss(logits, labels):
    return cross_entropy(logits, labels)


def one_sum(logits, labels):
    return ops.cross_entropy(logits, labels, reduction="sum")


def clip(gradients):
    """Clips by the global norm, and writes over the gradients it is given, as programs from PyTorch do."""
    total = 0.0
    for gradient in gradients:
        total = total + ops.reduce_sum(gradient * gradient)
    scale = ops.minimum(0.5 / (ops.sqrt(total) + 1e-6), ops.ones_like(total))
    return tuple([gradient.mul_(scale) for gradient in gradients])


def build(ctx):
    fault = ctx.params.get("fault", "")
    if fault == "import":
        import there_is_no_such_module  # noqa: F401
    if fault == "build":
        return "not a program"
    if fault == "hold":
        # A child that outlives its rank and holds a lock, as a process that keeps a device does.
        os.system(f"setsid sh -c 'exec 9>{ctx.params['lock']}; flock 9; sleep 600' >/dev/null 2>&1 &")
    if fault == "disk" and is_first(ctx.params["folder"]):
        os.fsync = lambda handle: time.sleep(3600)  # as on a disk that answers no more
    samples = data(ctx.params.get("samples", 128))
    if fault == "changing" and not is_first(ctx.params["folder"]):
        samples[0][7] += 1  # simulates a dataset that is rewritten during training
    slow = ctx.Evaluation(Slow(), ("loss",), one_sum) if fault == "long" else None
    network = Network(ctx.params.get("width", 32))
    # The faults are meant for the rank process. Earlier releases, which also run this program, have no such option.
    options = {"prefetch": False} if fault and hasattr(ctx.Program, "prefetch") else {}
    return ctx.Program(
        network=network, loss=loss, dataset=samples, evaluate=slow, **options,
        on_gradients=clip if fault == "clip" else None,
        transform=faulty(fault, samples[0][50], ctx.params.get("folder"), ctx.params.get("pause")) if fault else None,
        optimizer=lambda parameters: nn.Momentum(parameters, learning_rate=ctx.params.get("learning_rate", 0.05), momentum=0.9),
    )  # fmt: skip
