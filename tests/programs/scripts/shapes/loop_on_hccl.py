"""A data-parallel own loop of 18 steps, none of which waits for the device."""

import mindspore as ms
from kit import arrays, build, digest, point
from mindspore import nn, ops
from mindspore.communication import get_rank, init

ms.set_device("Ascend")
ms.set_deterministic(True)
init()
ms.set_seed(1)
net, optimizer, _ = build(nn.ReLU(), rate=1e-4)
# Unlike nn.CrossEntropyLoss, this loss uploads no constants.
gradient = ms.value_and_grad(lambda x: net(x).square().sum(), None, optimizer.parameters)
reduce = ops.AllReduce()
batches = [ms.Tensor(arrays(3 * get_rank() + index)[0]).abs() for index in range(3)]
losses = []
for step in range(18):
    point(f"step-{step}")
    loss, gradients = gradient(batches[step % 3])
    optimizer(tuple(reduce(each) for each in gradients))
    losses.append(loss)
print(f"TRAINED {get_rank()} {digest(losses)} {digest(net.get_parameters())}", flush=True)
reduce(loss).asnumpy()  # all ranks have printed
point("end")
