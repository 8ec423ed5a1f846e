"""Tensor parallelism in blocks and eager mode: runs this rank's partitions of a `ctx.Sum`.

Outputs are all-reduced in the forward pass, and input gradients in the backward pass.
"""

import zlib
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import numpy as np

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.blocks.structure import Block
from workers.compute.blocks.tape import Tape, Variable, add
from workers.compute.blocks.trees import Tree
from workers.compute.device.arithmetic import adds_like_host
from workers.compute.device.arrays import LINK, Value, make_zeros, to_host
from workers.compute.internals import autograd
from workers.numerics.reduction import combine_below, cover

AllReduce = Callable[[Mapping[int, Value]], Value]
Columns = Sequence[Mapping[int, Variable]]
"""For each input or output of the sum, its variable in each local partition."""


def run_partitions(
    block: Block,
    inputs: Sequence[Variable],
    run: Callable[[int, Sequence[Variable]], tuple[list[Variable], Tree]],
    tape: Tape,
    tp_group: TensorParallelGroup,
) -> tuple[list[Variable], Tree]:
    """Call `run` for each local partition, and return the sum over all partitions."""
    count = len(block.cells[0].parts)
    local = range(*tp_group.get_range(count))
    segments = tape.records[-1].segments
    all_reduce = partial(_all_reduce, tp_group, zlib.crc32(block.path.encode()), count)
    copies = [{index: Variable(item.array, item.requires_grad) for index in local} for item in inputs]
    segments.append(partial(_reduce_gradients, all_reduce, inputs, copies))
    results = []
    for index in local:
        tape.partition = index, count
        results.append(run(index, [each[index] for each in copies]))
    tape.partition = None
    by_output = zip(*(outputs for outputs, _ in results), strict=True)
    terms = [dict(zip(local, each, strict=True)) for each in by_output]
    # `requires_grad` must not depend on which partitions are local, or ranks would run different all-reduces.
    requires_grad = autograd.is_recording() and (block.is_trained or any(item.requires_grad for item in inputs))
    if not requires_grad and any(item.requires_grad for each in terms for item in each.values()):
        raise ProgramError(Reason.of("blocks_captured_weight", block=block.path))
    sums = [Variable(all_reduce({index: item.array for index, item in each.items()}), requires_grad) for each in terms]
    segments.append(partial(_broadcast_gradients, sums, terms))
    return sums, results[0][1]


def _all_reduce(tp_group: TensorParallelGroup, number: int, count: int, terms: Mapping[int, Value]) -> Value:
    if LINK.is_copying and not adds_like_host(next(iter(terms.values())).dtype):
        terms = {index: to_host(term) for index, term in terms.items()}  # the host adds the sums of different ranks
    leaves = {(index, index + 1): term for index, term in terms.items()}
    sums = [combine_below(node, leaves, add) for node in cover(count, *tp_group.get_range(count))]
    if tp_group.ranks == 1:
        return sums[0]
    total = tp_group.add(number, count, *map(to_host, sums))
    tp_group.raise_deferred()
    return np.asarray(total)


def _broadcast_gradients(sums: Sequence[Variable], terms: Columns) -> None:
    for total, each in zip(sums, terms, strict=True):
        gradient = total.take_gradient()
        for term in each.values():
            term.add_gradient(gradient)


def _reduce_gradients(all_reduce: AllReduce, inputs: Sequence[Variable], copies: Columns) -> None:
    for variable, each in zip(inputs, copies, strict=True):
        if variable.requires_grad:
            variable.add_gradient(all_reduce({index: _take_or_zeros(copy) for index, copy in each.items()}))


def _take_or_zeros(variable: Variable) -> Value:
    gradient = variable.take_gradient()
    return make_zeros(variable.array.shape, variable.array.dtype) if gradient is None else gradient
