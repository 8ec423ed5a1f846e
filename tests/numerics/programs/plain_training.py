"""Training of tests/programs/patterns in plain MindSpore. It imports nothing of Muster.

Usage: plain_training CASES TARGET. Both are pickle files: a list of `params`, and a list of final weights.
"""

import pickle
import sys
from pathlib import Path
from types import SimpleNamespace

import mindspore as ms
import numpy as np

from tests.programs.patterns import program

MICRO_BATCHES = 3
STEPS = 2


def train(params):
    """Return the final weights. Each micro-batch starts from the step's buffers, and their results are averaged."""
    job = program.build(SimpleNamespace(Program=SimpleNamespace, params=params))
    network = job.network.set_train()
    weights = job.network.trainable_params()
    for _, cell in network.cells_and_names():
        cell.copies = True
    buffers = [item for item in network.get_parameters() if item.name in job.buffers or "moving" in item.name]
    differentiate = ms.value_and_grad(lambda x, labels: job.loss(network(x), labels), None, weights)
    collate = job.collate or (lambda samples: map(np.stack, zip(*samples, strict=True)))
    for step in range(STEPS):
        order = np.random.Generator(np.random.Philox(key=np.array([0, step], np.uint64))).permutation(len(job.dataset))
        before = read(buffers)
        results = []
        for ids in order.reshape(MICRO_BATCHES, -1):
            write(buffers, before)
            gradients = differentiate(*map(ms.Tensor, collate([job.dataset[index] for index in ids])))[1]
            results.append([*read(buffers), *read(gradients)])
        means = [np.mean(each, 0) for each in zip(*results, strict=True)]
        write(buffers, means[: len(buffers)])
        write(weights, [x - program.RATE * y for x, y in zip(read(weights), means[len(buffers) :], strict=True)])
    return {item.name: item.asnumpy().copy() for item in network.get_parameters()}


def read(tensors):
    return [item.asnumpy().copy() for item in tensors]


def write(parameters, arrays):
    for item, array in zip(parameters, arrays, strict=True):
        item.set_data(ms.Tensor(array.copy()))


if __name__ == "__main__":
    # Idle threads of MindSpore's pools and dispatch queues would spin.
    ms.device_context.cpu.op_tuning.threads_num(1)
    ms.runtime.dispatch_threads_num(1)
    ms.runtime.launch_blocking()
    found = [train(params) for params in pickle.loads(Path(sys.argv[1]).read_bytes())]
    assert not any(name.split(".")[0] == "workers" for name in sys.modules)
    Path(sys.argv[2]).write_bytes(pickle.dumps(found))
