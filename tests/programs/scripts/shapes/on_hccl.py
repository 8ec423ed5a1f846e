"""Checks MindSpore's collectives against NumPy, then trains the same data-parallel model twice."""

import mindspore as ms
import numpy as np
from kit import Points, build, data, digest, report
from mindspore import mint, nn, ops
from mindspore.communication import comm_func, create_group, get_group_size, get_rank, init


def check(tensor, expected):
    np.testing.assert_array_equal(tensor.asnumpy(), expected)


def check_collectives():
    rank, ranks = get_rank(), get_group_size()
    values = np.random.RandomState(0).randint(-99, 99, (ranks, 2 * ranks, 3)).astype(np.float32) / 4
    total = values.sum(0)

    def own():
        return ms.Tensor(values[rank] - 1) + 1  # the collective must wait for a kernel

    check(ops.AllReduce()(own()), total)
    check(ops.AllReduce(ops.ReduceOp.MAX)(own()), values.max(0))
    check(ops.AllGather()(own()), np.concatenate(values))
    check(ops.ReduceScatter()(own()), np.split(total, ranks)[rank])
    check(ops.Broadcast(1)((own(),))[0], values[1])
    comm_func.barrier()
    tensor = own()
    mint.distributed.all_reduce(tensor, async_op=True).wait()
    check(tensor * 2, total * 2)
    if rank >= ranks - 2:
        create_group("last", [ranks - 2, ranks - 1])
        check(ops.AllReduce(group="last")(own()), values[-2:].sum(0))


def train(call):
    ms.set_seed(1)
    net, optimizer, model = build(nn.BatchNorm1d(5))
    model.train(2, data(num_shards=get_group_size(), shard_id=get_rank()), [Points(call)])
    print(f"TRAINED {get_rank()} {digest(net.get_parameters())} {digest(net.trainable_params())}", flush=True)
    return net, optimizer


ms.set_device("Ascend")
init()
check_collectives()
ms.set_context(mode=ms.GRAPH_MODE)
ms.set_auto_parallel_context(parallel_mode="data_parallel", gradients_mean=True, parameter_broadcast=True)
train(0)
report(*train(1))
