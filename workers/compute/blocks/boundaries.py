"""Pipeline stage boundaries of the block executor: which tensors cross them, and their wire format.

Every stage runs the code between the blocks from its beginning. A call of an earlier stage returns the outputs that
were received, and placeholders for those that no later block needs. A call of a later stage returns placeholders.
"""

import logging
import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

import msgspec
import numpy as np
from mindspore import Tensor

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.blocks.dependencies import StageEnd, list_discrete_outputs, make_outputs
from workers.compute.blocks.forward import BlockNetwork, ForwardPass, Outputs
from workers.compute.blocks.memory import get_placeholders
from workers.compute.blocks.structure import Block
from workers.compute.blocks.tape import Tape, Variable
from workers.compute.blocks.tracing import Traced, substituting_weights
from workers.compute.blocks.trees import Tree
from workers.compute.device.arrays import Value, borrow, digest_arrays, is_floating, to_host, view_tensor
from workers.compute.device.faults import raise_if_fault
from workers.numerics.flat_buffer import aligned_bytes
from workers.numerics.placement import OutputId, Use, find_live_outputs, list_outputs
from workers.numerics.stage_partition import StageRanges
from workers.numerics.state import Array

ALIGNMENT = 64


class BoundaryEntry(msgspec.Struct, frozen=True, array_like=True):
    """One tensor in a packed boundary."""

    origin: OutputId
    dtype: str
    shape: tuple[int, ...]
    requires_grad: bool
    is_compressed: bool
    offset: int | None
    """None if the values are omitted."""


def pack(variables: Mapping[OutputId, Variable], values: Mapping[OutputId, Value]) -> Array:
    """Return one byte array with `values`, the descriptions of all `variables`, and the length of the descriptions."""
    entries = []
    arrays = {}
    size = 0
    for origin, item in variables.items():
        offset = size if origin in values else None
        entries.append(
            BoundaryEntry(
                origin, item.array.dtype.name, item.array.shape, item.requires_grad, item.is_compressed, offset
            )
        )
        if origin in values:
            arrays[size] = to_host(values[origin].astype(np.float16) if item.is_compressed else values[origin])
            size += math.ceil(arrays[size].nbytes / ALIGNMENT) * ALIGNMENT
    index = msgspec.msgpack.encode(entries)
    packed = aligned_bytes(size + len(index) + 8, np.zeros)
    packed[size:] = np.frombuffer(index + len(index).to_bytes(8), np.uint8)
    for offset, array in arrays.items():
        np.ndarray(array.shape, array.dtype, packed, offset)[...] = array
    return packed


def unpack(packed: Array) -> dict[OutputId, Variable]:
    """Return the tensors of a packed boundary, with placeholders for omitted values."""
    variables = {}
    index_bytes = int.from_bytes(packed[-8:].tobytes())
    index = packed[-8 - index_bytes : -8].tobytes()
    for entry in msgspec.msgpack.decode(index, type=list[BoundaryEntry]):
        if entry.offset is None:
            array = borrow(get_placeholders().view(entry.shape, entry.dtype))
        else:
            array = np.ndarray(entry.shape, "float16" if entry.is_compressed else entry.dtype, packed, entry.offset)
        variable = Variable(array.astype(entry.dtype, copy=False), entry.requires_grad)
        variables[entry.origin] = variable
        variable.is_compressed = entry.is_compressed
        variable.origin = entry.origin
    return variables


class RehearsalPass(ForwardPass):
    """Runs only the code between the blocks, up to call `last`, with placeholders for the outputs in `omitted`."""

    def __init__(self, blocks: BlockNetwork, traced: Traced, last: int, omitted: Collection[OutputId]) -> None:
        super().__init__(blocks, traced.batch, TensorParallelGroup(), Tape(blocks.store.parameters))
        self._examples = traced.examples
        self._last = last
        self._omitted = omitted
        self.arguments: dict[int, bytes] = {}
        """A digest of each call's arguments."""

    def call_block(self, index: int, block: Block, tensors: Sequence[Tensor], tree: Tree) -> Outputs:
        """See ForwardPass.call_block."""
        self.arguments[index] = digest_arrays([*map(view_tensor, tensors)]) + tree.encode()
        if index == self._last:
            raise StageEnd
        pairs = enumerate(self._examples[index].arrays)
        arrays = [make_placeholder(array) if (index, position) in self._omitted else array for position, array in pairs]
        return make_outputs(index, arrays), self._examples[index].tree


def make_placeholder(like: Array) -> Value:
    """Return NaNs in place of an output. An output of another type keeps the example's values."""
    return borrow(get_placeholders().view(like.shape, like.dtype)) if is_floating(like.dtype) else like.copy()


def find_boundaries(
    blocks: BlockNetwork, traced: Traced, stages: StageRanges, table: Mapping[str, Sequence[Use]]
) -> list[frozenset[OutputId]]:
    """Return the outputs that each stage receives: those that it or a later stage may read, and all integers.

    A stage also repeats code whose results it does not use, on placeholders. If that fails in a rehearsal, or changes
    the arguments of the stage's own calls, the stage gets all earlier outputs.
    """
    if len(stages) == 1:
        return [frozenset()]
    trace = traced.trace
    live = list_discrete_outputs(traced.examples)
    boundaries: list[frozenset[OutputId]] = []
    expected = _rehearse(RehearsalPass(blocks, traced, len(trace.calls) - 1, ()), traced.weights)
    for stage, (begin, end) in reversed([*enumerate(stages)]):
        held = {name for name, uses in table.items() if any(use.stage == stage for use in uses)}
        weights = {name: array for name, array in traced.weights.items() if name in held or name not in table}
        earlier = list_outputs(trace.calls[:begin])
        later = list_outputs(trace.calls[end:])
        own_calls = [call.index for call in trace.calls[begin:end]]
        needed = earlier & (live | find_live_outputs(trace, begin))
        for live in (needed, earlier):  # the first set that passes the rehearsal is kept
            arguments = _rehearse(RehearsalPass(blocks, traced, max(own_calls), later | (earlier - live)), weights)
            if all(index in arguments and arguments[index] == expected.get(index) for index in own_calls):
                break
        else:
            raise ProgramError(Reason.of("blocks_untraced_weight", block=trace.calls[begin].block))
        boundaries.insert(0, live)
    return boundaries


def _rehearse(rehearsal: RehearsalPass, weights: Mapping[str, Array]) -> dict[int, bytes]:
    try:
        with substituting_weights(rehearsal.blocks, weights), suppress(StageEnd):
            rehearsal.run()
    except Exception as error:  # user code may raise anything on NaNs; its own errors have appeared in the trace
        raise_if_fault(error)
        logging.getLogger(__name__).debug("the network does not run on placeholders", exc_info=True)
    get_placeholders().reset()
    return rehearsal.arguments
