"""Trains the GPT in plain MindSpore on one thread, and prints each step's CPU seconds: `plain.py STEPS MICRO_BATCHES`."""

import json
import sys
import time
from types import SimpleNamespace

import mindspore as ms
from mindspore import nn, ops

from benchmarks.programs.gpt.program import build

BATCH_SIZE = 8

steps, micro_batches = map(int, sys.argv[1:])
ms.set_context(mode=ms.GRAPH_MODE)
ms.device_context.cpu.op_tuning.threads_num(1)
ms.runtime.dispatch_threads_num(1)
program = build(SimpleNamespace(Program=SimpleNamespace))
network = program.network.set_train()
optimizer = program.optimizer(network.trainable_params())
sums = optimizer.parameters.clone("sum", "zeros")
compute_gradients = ms.grad(nn.WithLossCell(network, program.loss), None, optimizer.parameters)


@ms.jit
def accumulate(x, y):
    for total, gradient in zip(sums, compute_gradients(x, y)):
        ops.assign_add(total, gradient)


@ms.jit
def update():
    optimizer(sums)
    for total in sums:
        ops.assign(total, ops.zeros_like(total))


batch = [ms.Tensor(column[:BATCH_SIZE]) for column in program.dataset]
seconds = []
for _ in range(steps):
    began = time.process_time()
    for _ in range(micro_batches):
        accumulate(*batch)
    update()
    optimizer.parameters[0].asnumpy()  # waits for the update
    seconds.append(time.process_time() - began)
print(json.dumps(seconds))
