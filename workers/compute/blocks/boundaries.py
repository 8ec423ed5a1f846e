"""Pipeline stage boundaries of the block executor: which tensors cross them, and their wire format.

Every stage runs the code between the blocks from its beginning. A call of an earlier stage returns the outputs that
were received, and placeholders for those that no later block needs. A call of a later stage returns placeholders.
"""

import logging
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
from workers.compute.device.arrays import LINK, Value, borrow, digest_arrays, is_floating, to_host, view_tensor
from workers.compute.device.faults import raise_if_fault
from workers.compute.transport.pipeline import Boundary, PackedTensors, list_offsets, read_index
from workers.numerics.placement import OutputId, Use, find_live_outputs, list_outputs
from workers.numerics.stage_partition import StageRanges
from workers.numerics.state import Array


class BoundaryEntry(msgspec.Struct, frozen=True, array_like=True):
    """One tensor in a packed boundary."""

    origin: OutputId
    dtype: str
    shape: tuple[int, ...]
    requires_grad: bool
    is_compressed: bool
    offset: int | None
    """None if the values are omitted."""


def pack(variables: Mapping[OutputId, Variable], values: Mapping[OutputId, Value]) -> Boundary:
    """Return a copy of `values` with the descriptions of all `variables`. Device memory is not downloaded."""
    sent = {
        origin: _convert_for_sending(item, values[origin]) for origin, item in variables.items() if origin in values
    }
    offsets = dict(zip(sent, list_offsets([*sent.values()]), strict=False))
    entries = [
        BoundaryEntry(
            origin, item.array.dtype.name, item.array.shape, item.requires_grad, item.is_compressed, offsets.get(origin)
        )
        for origin, item in variables.items()
    ]
    packed = PackedTensors(msgspec.msgpack.encode(entries), [*sent.values()])
    return packed if LINK.is_copying else packed.join()


def _convert_for_sending(variable: Variable, value: Value) -> Value:
    """Device memory is copied, because a graph may reuse its output's memory while the transfer still reads it."""
    return value.astype(np.float16 if variable.is_compressed else value.dtype, copy=LINK.is_copying)


def unpack(boundary: Boundary) -> dict[OutputId, Variable]:
    """Return the tensors of a packed boundary, with placeholders for omitted values."""
    packed = boundary if isinstance(boundary, PackedTensors) else _split(to_host(boundary))
    values = iter(packed.values)
    variables = {}
    for entry in _decode_entries(packed.index):
        array = borrow(get_placeholders().view(entry.shape, entry.dtype)) if entry.offset is None else next(values)
        variable = Variable(array.astype(entry.dtype, copy=False), entry.requires_grad)
        variables[entry.origin] = variable
        variable.is_compressed = entry.is_compressed
        variable.origin = entry.origin
    return variables


def _split(joined: Array) -> PackedTensors:
    index = read_index(joined)
    values: list[Value] = [
        np.ndarray(entry.shape, "float16" if entry.is_compressed else entry.dtype, joined, entry.offset)
        for entry in _decode_entries(index)
        if entry.offset is not None
    ]
    return PackedTensors(index, values)


def _decode_entries(index: bytes) -> list[BoundaryEntry]:
    return msgspec.msgpack.decode(index, type=list[BoundaryEntry])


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
        """Record a digest of the call's arguments, and return example outputs instead of running the block."""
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
