"""Estimates of the reference's operations and memory, from the shapes in a rank's startup trace.

Only products with weights, and Muster's attention, are counted. An estimate errs on the low side, which keeps the
stronger comparison; the limits of the reference process still apply.
"""

import math
from collections.abc import Iterable

from mindspore import nn

from workers.common.messages.reason import NOTHING, Reason
from workers.compute.blocks.executor import BlockExecutor
from workers.compute.blocks.structure import LOSS, Block
from workers.compute.device.arrays import is_floating
from workers.compute.operators.attention import BlockwiseAttention
from workers.compute.operators.grouped import GroupedLinear
from workers.compute.rng.dropout import Hashing
from workers.compute.tensor_parallel.vocabulary import LogitsPartition
from workers.conformance.block_calls import HEAD_TOKENS, has_object, outline_tree
from workers.conformance.budget import BlockCost, CheckScope, choose_scope
from workers.conformance.recorder import list_matrices
from workers.numerics.placement import BlockCall
from workers.numerics.state import Array

EXPERT_SHARE = 1 / 16
"""The assumed fraction of the experts that a token is routed to."""
ATTENTION_PRODUCTS = 2, 5
"""The matrix products of blockwise attention in the forward and in the backward pass."""
ACTIVATION_FACTOR = 3
"""The reference's activations and temporaries in float32, relative to the activations that the job keeps."""


def plan_scope(executor: BlockExecutor) -> CheckScope:
    """Return what to compare of a program in blocks or eager mode. It does not depend on the rank or the layout."""
    trace = executor.traced.trace
    structure = executor.blocks.structure
    blocks = {block.path: block for block in structure.blocks.values() if block.path != LOSS}
    if (loss := executor.model.program.loss) is not None:
        blocks[LOSS] = structure.blocks[id(loss)]
    costs = []
    differentiated: set[int] = set()
    for call in sorted(trace.calls, key=lambda call: call.index):
        is_trained = any(trace.parameters[name].is_trained for name in call.parameters)
        if is_trained or any(index in differentiated for index, _ in call.sources):
            differentiated.add(call.index)
        # Muster replaces dropout layers, after which a repeated one has a path that the reference lacks.
        if call.block in blocks and not isinstance(blocks[call.block].function, nn.Dropout | Hashing):
            costs.append(_estimate_call(executor, call, blocks[call.block], has_backward=call.index in differentiated))
    activations = sum(call.cost.saved_bytes for call in trace.calls)
    return choose_scope(costs, _count_weight_bytes(executor, trace.parameters) + activations, _find_obstacle(executor))


def _find_obstacle(executor: BlockExecutor) -> Reason:
    """Return why the reference could not skip blocks, or run one on its arguments alone."""
    traced = executor.traced
    if traced.trace.weights_obstacle:
        return Reason.of("conformance_side_channel")
    for call in traced.trace.calls:
        if has_object(outline_tree(traced.examples[call.index].tree)):
            return Reason.of("conformance_block_result", name=call.block)
    return NOTHING


def _estimate_call(executor: BlockExecutor, call: BlockCall, block: Block, *, has_backward: bool) -> BlockCost:
    traced = executor.traced
    outputs = traced.examples[call.index].arrays
    origins = sorted(call.sources | call.inputs)
    inputs = [array for index, at in origins for array in traced.examples[index].arrays[at:][:1]]
    has_kernels = any(item.ndim > 3 for item in block.parameters)
    positions, width = _count_positions(outputs, has_kernels) or _count_positions(inputs, has_kernels) or (0, 0)
    heads = [cell for cell in block.cells if isinstance(cell, LogitsPartition)]
    if heads:  # a loss may also get tensors that are no hidden states
        positions = max((x.size // x.shape[-1] for x in inputs if x.shape[-1:] == heads[0].weight.shape[1:]), default=0)
    head_flops = sum(_count_products(executor, cell, has_backward) for cell in heads)
    flops = positions * (sum(_count_products(executor, cell, has_backward) for cell in block.cells) - head_flops)
    if any(isinstance(cell, BlockwiseAttention) for cell in block.cells):
        length = max(array.shape[-1] for array in traced.batch.arrays)
        flops += sum(ATTENTION_PRODUCTS[: 1 + has_backward]) * positions * length * width  # causal: half of the scores
    names = frozenset(call.parameters | call.reads)
    weights = sorted((executor.blocks.store.parameters[x].shape, traced.trace.parameters[x].is_trained) for x in names)
    kind = type(block.function), tuple(weights), tuple(array.shape for array in outputs)
    weight_bytes = 4 * sum(math.prod(shape) * (1 + (is_trained and not heads)) for shape, is_trained in weights)
    return BlockCost(
        call.block,
        LOSS if call.block == LOSS else kind,
        block.get_kind(True, ()) if block.cells and call.block != LOSS else 0,
        names,
        flops + positions * head_flops,
        flops + min(positions, HEAD_TOKENS) * head_flops,
        weight_bytes + ACTIVATION_FACTOR * call.cost.saved_bytes,
        4 * sum(array.size for array in (*inputs, *outputs)),
    )


def _count_positions(arrays: Iterable[Array], has_kernels: bool) -> tuple[int, int] | None:
    """Return the tokens or pixels of the largest activation, and its number of features."""
    activations = [array for array in arrays if array.ndim > 1 and array.size and is_floating(array.dtype)]
    if not activations:
        return None
    largest = max(activations, key=lambda array: array.size)
    width = largest.shape[1 if has_kernels else -1]
    return largest.size // width, width


def _count_products(executor: BlockExecutor, cell: nn.Cell, has_backward: bool) -> float:
    """Return the operations with a cell's own weights for one position."""
    trained = executor.traced.trace.parameters
    passes = (
        item.size * (1 + has_backward + (item.name in trained and trained[item.name].is_trained))
        for item in list_matrices(cell)
    )
    return float(2 * sum(passes) * (EXPERT_SHARE if isinstance(cell, GroupedLinear) else 1))


def _count_weight_bytes(executor: BlockExecutor, names: Iterable[str]) -> int:
    """Return the size of weights and their gradients in float32."""
    infos = executor.traced.trace.parameters
    return sum(4 * executor.blocks.store.parameters[name].size * (1 + infos[name].is_trained) for name in names)
