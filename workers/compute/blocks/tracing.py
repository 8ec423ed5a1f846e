"""The startup trace, which compiles, times and checks one block of each kind before any weights are allocated.

Small parameters have their initial values, and large ones alias generated values. Later blocks of a kind are skipped
and return the first one's outputs, and tiled operators compute only a sample of their tiles.

An accelerator holds one partition of a large `ctx.Sum` at a time, and recomputes it in the backward pass. The digests
and the measured memory are those of the whole block.

The trace does not shorten the sequence, because user code, graphs and the memory estimate depend on its shapes.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from math import isfinite
from typing import Any

import numpy as np
import xxhash
from mindspore import Parameter, Tensor, bfloat16, float32, nn

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.collector import pause_collector
from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kind_of
from workers.common.wire.progress import STARTUP
from workers.compute.blocks.carried_state import (
    DISTANT_PASS,
    extrapolate,
    find_counters,
    is_model_state,
    refuse_carried,
)
from workers.compute.blocks.forward import MAX_WATCHED_SIZE, BlockNetwork, ForwardPass, Outputs
from workers.compute.blocks.memory import generate_values, generate_weight, get_noise
from workers.compute.blocks.metering import CallMeter
from workers.compute.blocks.python_state import Change, join_names
from workers.compute.blocks.reachable import MAX_COPIED_SIZE
from workers.compute.blocks.sequence import Column
from workers.compute.blocks.structure import Block, Sublayer
from workers.compute.blocks.tape import Tape, Variable
from workers.compute.blocks.trees import Tree
from workers.compute.blocks.upcasting import select_castable
from workers.compute.blocks.uploads import Uploads, plan_uploads
from workers.compute.cells.half_storage import get_storage, has_half_storage, needs_upcast
from workers.compute.cells.loss_form import Returned, describe_returned
from workers.compute.cells.parameters import needs_gradient
from workers.compute.device.arrays import (
    BorrowedArray,
    Value,
    borrow,
    is_floating,
    make_tensor,
    to_device,
    to_host,
    to_numpy_type,
    view_tensor,
)
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.interface import get_target
from workers.compute.device.statistics import condense, digest_in_place
from workers.compute.device.trials import run_trial
from workers.compute.engine.executor import MicroBatch
from workers.compute.engine.side_effects import Watchlist, refuse_undeclared
from workers.compute.internals import autograd
from workers.compute.internals.memory_pool import USED, read_pool
from workers.compute.internals.runtime import ignoring_precision
from workers.compute.operators.tiles import TILE_SAMPLER
from workers.compute.tensor_parallel.sums import Sum
from workers.data.collate import find_keywords
from workers.numerics.placement import BlockCall, CallCost, ParameterInfo, Partition, Trace
from workers.numerics.state import Array

PASSES = 3
"""The cost of forward and backward passes, in forward passes."""


@dataclass(frozen=True, slots=True)
class Example:
    """The result of a call. Floating-point tensors have generated values, which take no memory."""

    tree: Tree
    arrays: tuple[Array, ...]


@dataclass(frozen=True, slots=True)
class Traced:
    """A trace, and what is needed to rerun the code between the blocks."""

    trace: Trace
    batch: MicroBatch
    examples: tuple[Example, ...]
    weights: Mapping[str, Array]
    digest: str
    """A digest of all outputs and gradients, which ranks compare."""
    logs: str
    """The names of the containers that grow in every pass, if any."""
    evaluation_examples: tuple[Example, ...] = ()
    """A block may return or append other tensors than in training."""


@dataclass(frozen=True, slots=True)
class Measured:
    """The first call of a kind."""

    block: Block
    outputs: Outputs
    uses: frozenset[tuple[str, Partition | None]]
    seconds: float
    cost: CallCost


class TracingPass(ForwardPass):
    """Runs the first call of each kind forward and at once backward, so that only one block's activations exist.

    The weights in `cast` are read in bfloat16, and their gradients are rounded to it, as in a weight sharding group.
    """

    def __init__(self, blocks: BlockNetwork, batch: MicroBatch, cast: Collection[str] = ()) -> None:
        super().__init__(blocks, batch, TensorParallelGroup(), Tape(blocks.store.parameters, tracks_all=True))
        self._cast = cast
        self.outer_uses: set[str] = set()
        """The parameters from which the code between the blocks computes arguments."""
        self.examples: list[Example] = []
        self.seconds: list[float] = []
        self.digest = xxhash.xxh3_128()
        self.arguments = xxhash.xxh3_128()
        """A digest of the calls' arguments and outputs, without gradients."""
        self.side_channels: list[str] = []
        """The Python state through which blocks may pass values."""
        self.recomputed_channels: list[str] = []
        self.partition_channels: list[str] = []
        self.overwritten: list[Change] = []
        """The tensors and arrays that every pass modifies in place."""
        self.written: set[Hashable] = set()
        """The targets of the changes that blocks have made."""
        self.non_finite_buffers: set[str] = set()
        self.costs: list[CallCost] = []
        self._meter = CallMeter()
        self._measured: dict[Hashable, Measured] = {}
        self._resumed = TILE_SAMPLER.read_clock()
        self._uploads = Uploads(frozenset(), {})
        self._dropped: set[str] = set()
        """The weights of the partitions whose activations the present call has freed."""
        self._condensed: dict[str, Value] = {}
        """What the digest needs of their gradients."""

    def call_block(self, index: int, block: Block, tensors: Sequence[Tensor], tree: Tree) -> Outputs:
        """See ForwardPass.call_block. The `to_float` of an enclosing cell must not cast the trace's own operators."""
        has_own_precision = getattr(block.function, "mixed_precision_type", None) is not None
        with ignoring_precision() if has_own_precision else nullcontext():
            return self._trace_block(index, block, tensors, tree)

    def _trace_block(self, index: int, block: Block, tensors: Sequence[Tensor], tree: Tree) -> Outputs:
        seconds_between = TILE_SAMPLER.read_clock() - self._resumed
        record = self.tape.records[-1]
        argument_bytes = max(0, read_pool(USED) - self._meter.used_before)
        inputs = self.tape.cut(tensors)
        self.outer_uses.update(name for name, _ in record.uses)
        self._note_values(inputs)
        key = self.describe_call(block, inputs, tree, block.initial_state.find_changes()) if block.cells else None
        first = None if block.writes_state else self._measured.get(key)
        if first is None:
            with self._watching_weights(block):
                first = self._measure(key, index, block, inputs, tree)
        self._note_fallback(block, first.block)
        names = {theirs.name: own.name for theirs, own in zip(first.block.parameters, block.parameters, strict=True)}
        record.uses.update((names.get(name, name), partition) for name, partition in first.uses)
        record.uses.update(self.blocks.structure.list_uses(block))
        outputs = [Variable(item.array, item.requires_grad) for item in first.outputs[0]]
        output_tree = first.outputs[1]
        for position, item in enumerate(outputs):
            item.origin = index, position
        arrays = (_substitute(item.array, 16 * index + position) for position, item in enumerate(outputs))
        self.examples.append(Example(output_tree, tuple(arrays)))
        self.seconds.append(first.seconds + PASSES * seconds_between)
        is_recomputed = self.blocks.structure.is_recomputed(block)
        self.costs.append(replace(first.cost, argument_bytes=argument_bytes, is_recomputed=is_recomputed))
        self._meter = CallMeter()
        self._resumed = TILE_SAMPLER.read_clock()
        return outputs, output_tree

    @contextmanager
    def _watching_weights(self, block: Block) -> Iterator[None]:
        """Verify that a block keeps its weights. An accelerator holds them only within the context.

        They are uploaded first, or they would be measured as activations.
        """
        self._uploads = plan_uploads(self.blocks, block)
        self._dropped = set()
        names = self._uploads.whole.union(*self._uploads.by_partition.values())
        large = {name for name in names if isinstance(self.blocks.store.arrays.get(name), BorrowedArray)}
        self.watch([item for item in block.parameters if item.name not in large])
        with self._uploading(self._uploads.whole, block.parameters):
            yield

    @contextmanager
    def _uploading(self, names: Collection[str], watched: Sequence[Parameter]) -> Iterator[None]:
        """Keep weights on the device, in the type in which they are read. Those in `watched` must not change."""
        with self.blocks.store.uploading(names) as copies:
            watchlist = Watchlist()
            watchlist.add({x.name: copies[x.name] for x in watched if x.name in copies and not needs_upcast(x)})
            cast = [self.blocks.store.parameters[name] for name in names if name in self._cast]
            with autograd.rebinding(cast, (make_tensor(_round_to_bf16(view_tensor(item))) for item in cast)):
                yield
            refuse_undeclared(watchlist.list_changed())

    def _execute(self, block: Block, inputs: Sequence[Variable], tree: Tree) -> Outputs:
        outputs = super()._execute(block, inputs, tree)
        if isinstance(block.function, Sum):
            self._meter.count_sum(sum(item.array.nbytes for item in outputs[0]))
        return outputs

    def _run_sublayer(self, sublayer: Sublayer, tree: Tree, inputs: Mapping[int, Sequence[Variable]]) -> Column:
        self._meter.count_split_sum(inputs[0][0].array.nbytes)
        return super()._run_sublayer(sublayer, tree, inputs)

    def _run_partition(self, parts: dict[int, nn.Cell], tree: Tree, index: int, inputs: Sequence[Variable]) -> Outputs:
        block = self.blocks.structure.blocks[id(parts[index])]
        state = block.read_state(tree)
        run = partial(super()._run_partition, parts, tree, index, inputs)
        names = self._uploads.by_partition.get(id(parts[index]))
        marks = len(self.tape.records[-1].segments), len(self.tape.shared)
        with ExitStack() as uploads:
            if names:
                with self._meter.ignoring():
                    uploads.enter_context(self._uploading(names, block.parameters))
            with self._meter.measure_partition():
                outputs = run()
            changes = state.find_changes()
            if names:
                with self._meter.ignoring():
                    if not changes:  # otherwise later code may read the partition's tape
                        outputs = self._drop_activations(run, names, outputs[0], *marks), outputs[1]
                    uploads.close()
        self.partition_channels += [_name_change(block, change) for change in changes]
        return outputs

    def _drop_activations(
        self, run: Callable[[], Outputs], names: frozenset[str], outputs: Sequence[Variable], begin: int, shared: int
    ) -> list[Variable]:
        """Replace a partition's segments by one that runs it again, and return copies of its outputs."""
        segments = self.tape.records[-1].segments
        del segments[begin:]
        self.tape.refuse_overwrites(shared)
        copies = [Variable(item.array.copy(), item.requires_grad) for item in outputs]
        context = [*self._position], self._compiles, (), self.tape.partition

        def run_again() -> Sequence[Variable]:
            outer = self._swap_context(context)
            recomputed, _ = run()
            self._swap_context(outer)
            return recomputed

        if autograd.is_recording():
            # A weight's gradient is complete after the backward pass of its first use.
            segments.append(partial(self._differentiate_partition, run_again, copies, names, names - self._dropped))
            self._dropped |= names
        return copies

    def _swap_context(self, context: tuple[Any, ...]) -> tuple[Any, ...]:
        """Set the state of the pass that a partition reads or writes, and return the previous one."""
        before = self._position, self._compiles, self._assigned, self.tape.partition
        self._position, self._compiles, self._assigned, self.tape.partition = context
        return before

    def _differentiate_partition(
        self,
        run: Callable[[], Sequence[Variable]],
        outputs: Sequence[Variable],
        names: Collection[str],
        last: Iterable[str],
    ) -> None:
        """Run a partition forward and backward. Of the gradients of the weights in `last`, only digests remain."""
        begin = len(self.tape.records[-1].segments)
        shared = len(self.tape.shared)
        with ExitStack() as uploads:
            with self._meter.ignoring(), autograd.recording(True):
                uploads.enter_context(self._uploading(names, ()))
                recomputed = run()
            for item, output in zip(recomputed, outputs, strict=True):
                item.add_gradient(output.take_gradient())
            self.tape.rewind(begin)
            with self._meter.ignoring():
                del recomputed, item
                self.tape.refuse_overwrites(shared)
                self._condense_gradients(last)
                uploads.close()

    def _condense_gradients(self, names: Iterable[str]) -> None:
        """Replace these weights' gradients by what the digest needs of them."""
        for name in sorted(self.tape.gradients.keys() & names):
            gradient = self.tape.gradients.pop(name)
            rounded = _round_to_bf16(gradient).astype(np.float32) if name in self._cast else gradient
            self._condensed[name] = condense(rounded)

    def _note_fallback(self, block: Block, measured: Block) -> None:
        fallbacks = self.blocks.fallbacks
        if self.blocks.compiles and block.has_hooks:
            fallbacks.setdefault(block.path, Reason.of("python_hooks"))
        elif measured.path in fallbacks and not measured.has_hooks:
            fallbacks.setdefault(block.path, fallbacks[measured.path])

    def _note_values(self, variables: Sequence[Variable]) -> None:
        digest = digest_in_place([item.array for item in variables])
        self.digest.update(digest)
        self.arguments.update(digest)

    def _measure(self, key: Hashable, index: int, block: Block, inputs: Sequence[Variable], tree: Tree) -> Measured:
        record = self.tape.records[-1]
        state = block.capture_state(MAX_COPIED_SIZE, tree)
        outer_uses = record.uses
        record.uses = set()
        begin = len(record.segments)
        sources = set(record.sources)
        shared = len(self.tape.shared)
        self._meter = CallMeter()
        began = TILE_SAMPLER.read_clock()
        outputs = self.compute(index, block, inputs, tree)
        self._meter.end_forward(sum(item.array.nbytes for item in outputs[0]))
        seconds = TILE_SAMPLER.read_clock() - began
        has_channels = self._note_changes(block, state.find_changes())
        self._note_values(outputs[0])
        if has_channels:  # later code may read the block's tape through a side channel, so the time is estimated
            seconds += (PASSES - 1) * seconds
        else:
            seconds += self._differentiate(inputs, outputs[0], begin)
        cost = self._meter.end_backward()
        is_frozen = not (block.is_trained or any(item.requires_grad for item in (*inputs, *outputs[0])))
        if is_frozen and not has_channels:  # only the trace, which tracks all values, saves its activations
            kept = sum(item.array.nbytes for item in outputs[0])
            cost = replace(cost, saved_bytes=kept, partitioned_bytes=0, heap_growth_bytes=0)
        if not has_channels:  # the block's tensors, and the arrays that alias them, keep its activations
            self.tape.refuse_overwrites(shared)
            outputs = [Variable(item.array.copy(), item.requires_grad) for item in outputs[0]], outputs[1]
        measured = Measured(block, outputs, frozenset(record.uses), seconds, cost)
        record.uses = outer_uses
        if not block.writes_state and record.sources == sources:  # otherwise it has read outputs from Python state
            self._measured[key] = measured
        STARTUP.advance("checking", 1)
        return measured

    def _note_changes(self, block: Block, changes: Sequence[Change]) -> bool:
        """Record what a call has changed, and return whether later code may read it."""
        names = [_name_change(block, change) for change in changes if change.kind != "memo"]
        self.written.update(change.target for change in changes)
        unread = {
            _name_change(block, change) for change in changes if change.target in self.blocks.structure.state.statistics
        }
        channels = [name for name in names if name not in unread]
        self.side_channels += channels
        if self.blocks.structure.is_recomputed(block):
            self.recomputed_channels += channels
        block.writes_state |= bool(names)
        return bool(names)

    def _differentiate(self, inputs: Sequence[Variable], outputs: Sequence[Variable], begin: int) -> float:
        """Run the last call's backward pass on generated gradients, and return its duration."""
        for item in outputs:
            item.add_gradient(generate_values(item.array.shape, np.float32))
        began = TILE_SAMPLER.read_clock()
        with autograd.recording(False):
            self.tape.rewind(begin)
        seconds = TILE_SAMPLER.read_clock() - began
        self._condense_gradients([*self.tape.gradients])
        named = self._condensed
        gradients = [*map(Variable.take_gradient, inputs), *map(named.pop, sorted(named))]
        self.digest.update(digest_in_place([item for item in gradients if item is not None]))
        return seconds


class LossPass(ForwardPass):
    """Runs the first call of each kind as Python and without gradients, to see what the loss returns."""

    returned: Returned

    def __init__(self, blocks: BlockNetwork, batch: MicroBatch) -> None:
        super().__init__(replace(blocks, compiles=False), batch, TensorParallelGroup(), Tape(blocks.store.parameters))
        self._sums = None
        self._has_results = True
        self._keywords = find_keywords(blocks.network.program, is_training=True)  # it gets training samples
        self._outputs: dict[Hashable, Outputs] = {}
        self._uploads = Uploads(frozenset(), {})

    def call_block(self, index: int, block: Block, tensors: Sequence[Tensor], tree: Tree) -> Outputs:
        """Compute a block, or reuse the outputs of an equivalent call if the block writes no state."""
        inputs = self.tape.cut(tensors)
        if not block.cells or block.writes_state:
            return self.compute(index, block, inputs, tree)
        key = self.describe_call(block, inputs, tree, block.initial_state.find_changes())
        if key not in self._outputs:
            self._outputs[key] = self.compute(index, block, inputs, tree)
        outputs, output_tree = self._outputs[key]
        return [Variable(item.array, False) for item in outputs], output_tree

    def compute(self, index: int, block: Block, inputs: Sequence[Variable], tree: Tree) -> Outputs:
        """See ForwardPass.compute. A weight that an operator had to upload would stay until the end of the pass."""
        self._uploads = plan_uploads(self.blocks, block)
        with self.blocks.store.uploading(self._uploads.whole):
            return super().compute(index, block, inputs, tree)

    def _run_partition(self, parts: dict[int, nn.Cell], tree: Tree, index: int, inputs: Sequence[Variable]) -> Outputs:
        with self.blocks.store.uploading(self._uploads.by_partition.get(id(parts[index]), ())):
            return super()._run_partition(parts, tree, index, inputs)

    def _weigh_loss(self, value: Any) -> tuple[Tensor, ...]:
        self.returned = describe_returned(value)
        return ()


def _round_to_bf16(value: Value) -> Value:
    return value.astype(to_numpy_type(bfloat16), copy=False)


def _name_change(block: Block, change: Change) -> str:
    return block.path + change.name if change.name.startswith(".") else change.name


def generate_weights(blocks: BlockNetwork, fill: Callable[[Parameter, Array], None]) -> dict[str, Array]:
    """Return the parameter values for the trace. `fill` writes initial values."""
    weights = {}
    for number, (name, item) in enumerate(blocks.store.parameters.items()):
        like = blocks.store.make_placeholder(name)
        if _is_generated(item) and name not in blocks.buffers:
            weights[name] = generate_weight(like, number)
            continue
        weights[name] = np.zeros_like(like)
        if name not in blocks.keys:
            fill(item, weights[name])
    return weights


def has_generated_weights(blocks: BlockNetwork) -> bool:
    """Return whether the trace runs on other values than the initial weights."""
    return any(map(_is_generated, blocks.store.parameters.values()))


def _is_generated(weight: Tensor) -> bool:
    return bool(weight.size > MAX_WATCHED_SIZE and (weight.dtype == float32 or has_half_storage(weight)))


def trace_network(blocks: BlockNetwork, batch: MicroBatch, weights: Mapping[str, Array]) -> Traced:
    """Trace a micro-batch at least twice. Raise ProgramError if the results differ or depend on earlier passes."""
    with pause_collector():
        for block in blocks.structure.list_called():
            _ = block.initial_state  # takes the cached snapshot before any pass runs
    with blocks.structure.state.restoring() as initial:
        first = run_trace(blocks, batch, weights)
        digest = first.digest.hexdigest()
        written = first.written
        changes = initial.find_changes()
        del first  # frees its outputs
        if changes:
            _select_fallbacks(blocks, changes, written)
    if changes:
        tracing, digest, logs = _trace_stateful(blocks, batch, weights, changes)
    else:
        tracing = run_trace(blocks, batch, weights)
        logs = ""
        if tracing.digest.hexdigest() != digest:
            raise ProgramError(Reason.of(Code.REFUSED_GRADIENTS))
    _check_recomputation(blocks, tracing)
    _check_half_storage_reads(blocks, tracing, weights)
    return Traced(_summarize(blocks, tracing), batch, tuple(tracing.examples), weights, digest, logs)


def _check_recomputation(blocks: BlockNetwork, tracing: TracingPass) -> None:
    """Raise ProgramError if running a recomputed block again would give other results."""
    if tracing.recomputed_channels:
        raise ProgramError(Reason.of("blocks_side_channel", name=tracing.recomputed_channels[0]))
    for block in filter(blocks.structure.is_recomputed, blocks.structure.list_called()):
        if stale := [change for change in tracing.overwritten if change.target in block.initial_state.arrays]:
            raise ProgramError(Reason.of("blocks_assigned_attribute", name=join_names(stale[:1])))


def _check_half_storage_reads(blocks: BlockNetwork, tracing: TracingPass, weights: Mapping[str, Array]) -> None:
    """Raise ProgramError if the loss is NaN because a half-stored weight is read while its cell is not running."""
    half_stored = [*filter(needs_upcast, blocks.store.parameters.values())]

    def is_finite_with(count: int) -> bool:
        values = (generate_values(item.shape, to_numpy_type(item.dtype)) for item in half_stored[:count])
        with autograd.rebinding(half_stored[:count], (make_tensor(borrow(each)) for each in values)):
            return isfinite(run_trace(blocks, tracing.batch, weights).results[0].array.item())

    if not half_stored or isfinite(tracing.results[0].array.item()):
        return
    if is_finite_with(len(half_stored)):
        needed = bisect_left(range(len(half_stored)), True, key=is_finite_with)
        raise ProgramError(Reason.of("compact_foreign_read", name=half_stored[needed - 1].name))


def _select_fallbacks(blocks: BlockNetwork, changes: Sequence[Change], written: Collection[Hashable]) -> None:
    """Make blocks run as Python if they reach what a pass has left, or only a rank's first call would be compiled."""
    arrays = [change for change in changes if change.kind == "array"]
    for block in blocks.structure.list_called():
        state = block.initial_state
        found = [change for change in state.find_changes() if not change.is_discrete or change.target in written]
        found += [change for change in arrays if change.target in state.arrays]
        if found:
            block.fallback = Reason.of("python_state", name=join_names(found[:1]))


def _trace_stateful(
    blocks: BlockNetwork, batch: MicroBatch, weights: Mapping[str, Array], changes: Sequence[Change]
) -> tuple[TracingPass, str, str]:
    """Trace a network that changes Python state. Return a rank's first pass, a digest and the names of logs.

    The state is harmless if two different passes give the same results in either order, and none depends on a counter.
    """
    state = blocks.structure.state
    perturbed = _select_perturbation(blocks, batch, weights)
    with state.restoring():
        perturbed_first = run_trace(blocks, *perturbed).arguments.digest()
        later = _run_again(blocks, batch, weights, changes).digest.hexdigest()
    with state.restoring() as initial:
        tracing = run_trace(blocks, batch, weights)
        changes = initial.find_changes()
        between = state.capture()
        again = _run_again(blocks, batch, weights, changes)
        repeated = between.find_changes()
        counters = find_counters(repeated)
        if counters:
            again = _trace_distant_passes(blocks, batch, weights, counters, again.digest.hexdigest())
        perturbed_later = _run_again(blocks, *perturbed, changes).arguments.digest()
        varying = between.find_changes()
    digests = perturbed_first, later, tracing.arguments.digest()
    if digests != (perturbed_later, again.digest.hexdigest(), again.arguments.digest()):
        refuse_carried(changes)
    logs = [*counters, *(change for change in repeated if change.is_append)]
    state.scratch = {change.name for change in (*repeated, *varying) if not change.is_append and change.kind != "memo"}
    state.scratch -= {change.name for change in counters}
    state.kept = {change.name for change in (*changes, *logs) if change.name not in state.scratch}
    # What only the first call sets is no side channel.
    tracing.side_channels = again.side_channels
    tracing.recomputed_channels = again.recomputed_channels
    tracing.partition_channels = again.partition_channels
    tracing.overwritten = [each for each in varying if each.kind == "array" and each.target not in state.statistics]
    return tracing, later, join_names(logs)


def _trace_distant_passes(
    blocks: BlockNetwork, batch: MicroBatch, weights: Mapping[str, Array], counters: Sequence[Change], digest: str
) -> TracingPass:
    """Raise ProgramError unless the counters are mere statistics: late in training, a pass has the same `digest`.

    That misses an effect on buffers, on evaluation, or in a window of steps. So a model's usual state is refused.
    """
    if blocks.network.program.buffers or any(is_model_state(change, blocks.structure.cells) for change in counters):
        refuse_carried(counters)
    blocks.structure.state.statistics = {change.target for change in counters}
    # Two passes have run already, and the code may test a counter before or after it increments it.
    for passes in (DISTANT_PASS - 3, DISTANT_PASS - 2):
        try:
            for change in counters:
                change.write(extrapolate(change.old, change.new, passes))
            tracing = run_trace(blocks, batch, weights)
        except Exception as error:  # noqa: BLE001 - the same pass has just run with other values of the counters
            raise_if_fault(error)
            refuse_carried(counters)
        if tracing.digest.hexdigest() != digest:
            refuse_carried(counters)
    return tracing


def _run_again(
    blocks: BlockNetwork, batch: MicroBatch, weights: Mapping[str, Array], changes: Sequence[Change]
) -> TracingPass:
    """Trace a pass after one that has made `changes`."""
    try:
        return run_trace(blocks, batch, weights)
    except ProgramError as error:
        if kind_of(Reason.from_error(error)) == Code.BLOCKS_UNKNOWN_SOURCE:  # a tensor of the earlier pass
            refuse_carried(changes)
        raise


def _select_perturbation(
    blocks: BlockNetwork, batch: MicroBatch, weights: Mapping[str, Array]
) -> tuple[MicroBatch, Mapping[str, Array]]:
    """Return the most different batch and weights that the program accepts. It may validate its inputs."""
    halved, others = _perturb(blocks, batch, weights)
    rolled = replace(halved, arrays=[np.roll(array, 1, axis=0) for array in batch.arrays])
    for candidate in product((halved, rolled), (others, weights)):
        with blocks.structure.state.restoring():
            if run_trial(partial(run_trace, blocks, *candidate)) is not None:
                return candidate
        blocks.store.reattach(())
    return replace(halved, arrays=batch.arrays), weights


def _perturb(
    blocks: BlockNetwork, batch: MicroBatch, weights: Mapping[str, Array]
) -> tuple[MicroBatch, Mapping[str, Array]]:
    """Return a batch and weights in which all that changes between steps differs, except for integers."""
    arrays = [np.asarray(array / 2) if array.dtype.kind == "f" else array for array in batch.arrays]
    changing = (name for name, item in blocks.store.parameters.items() if needs_gradient(item))
    others = {
        name: generate_values(weights[name].shape, weights[name].dtype, -at) for at, name in enumerate(changing, 1)
    }
    others |= {name: np.asarray(weights[name] + np.float32(0.5)) for name in blocks.buffers}
    return replace(batch, key=(batch.key[0], 1, 0), arrays=arrays), {**weights, **others}


def run_trace(
    blocks: BlockNetwork, batch: MicroBatch, weights: Mapping[str, Array], cast: Collection[str] = ()
) -> TracingPass:
    """Trace one training or evaluation batch."""
    tracing = TracingPass(blocks, batch, cast)
    mode = nullcontext() if tracing.is_training else blocks.network.evaluating()
    with substituting_weights(blocks, weights), mode:
        for name, item in blocks.store.parameters.items():
            is_tracked = not has_half_storage(item) and name not in blocks.buffers and item.is_floating_point()
            autograd.track(item, is_tracked)
        tracing.run()
        tracing.check_side_effects()
        changed = [
            name for name in blocks.buffers if not np.array_equal(to_host(blocks.store.arrays[name]), weights[name])
        ]
        tracing.non_finite_buffers = {x for x in changed if not np.isfinite(to_host(blocks.store.arrays[x])).all()}
    if changed and not tracing.is_training:
        raise ProgramError(Reason.of("refused_evaluation_changes", names=", ".join(sorted(changed))))
    for record in tracing.tape.records:
        record.segments.clear()
    return tracing


@contextmanager
def substituting_weights(blocks: BlockNetwork, weights: Mapping[str, Array]) -> Iterator[None]:
    """Run on generated weights within the context, and discard buffer updates and changes of Python state."""
    arrays = {name: _place_weight(array, name in blocks.buffers) for name, array in weights.items()}
    try:
        with (
            blocks.structure.state.restoring(),
            blocks.store.substituting(arrays),
            TILE_SAMPLER.sampling(_is_generated),
        ):
            yield
    finally:
        for dtype in {"float32", *blocks.store.half_stored.values()}:
            get_noise(dtype).reset()


def _place_weight(array: Array, is_buffer: bool) -> Value:
    """Large weights stay on the host until a traced block reads them, because the whole model may not fit a device."""
    if is_buffer:
        return to_device(array.copy())
    return borrow(array) if array.size > MAX_WATCHED_SIZE else to_device(array)


def _substitute(array: Value, number: int) -> Array:
    return generate_values(array.shape, array.dtype, number) if is_floating(array.dtype) else to_host(array).copy()


def _summarize(blocks: BlockNetwork, tracing: TracingPass) -> Trace:
    structure = blocks.structure
    records = tracing.tape.records
    own = {item.name: item for item in blocks.network.list_parameters()}
    registered = [structure.list_uses(structure.blocks[id(root)]) for root in blocks.network.roots]
    partitions: dict[str, set[Partition | None]] = {}
    for name, partition in set().union(*registered, *(record.uses for record in records)):
        partitions.setdefault(name, set()).add(partition)
    crossing = sorted(name for name in own if len(partitions[name]) > 1)
    outer = {item.name for cell in structure.outer.values() for item in cell.get_parameters(expand=False)}
    call_counts = Counter(name for record in records for name in {name for name, _ in record.uses})
    is_bf16 = get_target() == "Ascend" and blocks.precision.compute == "bf16"
    castable = select_castable(structure, compiles=blocks.compiles) if is_bf16 else set()
    stacks = blocks.store.find_stacks()
    parameters = {
        name: ParameterInfo(
            get_storage(item).nbytes,
            item.requires_grad,
            name in blocks.buffers,
            None if name in crossing else next(iter(partitions[name])),
            name in outer and not item.requires_grad,
            is_outer=name in outer or name in tracing.outer_uses,
            stack=stacks.get(name, ""),
            is_cast=name in castable and call_counts[name] == 1,
        )
        for name, item in own.items()
    }
    calls = tuple(
        BlockCall(
            record.block,
            seconds,
            frozenset(name for name, _ in record.uses if name in own),
            frozenset(record.sources),
            tuple(array.nbytes for array in example.arrays),
            cost,
            index,
        )
        for index, (record, seconds, cost, example) in enumerate(
            zip(records, tracing.seconds, tracing.costs, tracing.examples, strict=True)
        )
    )
    channels = [Reason.of("blocks_side_channel", name=name) for name in tracing.side_channels]
    ties = [Reason.of("blocks_tied_partition", name=name) for name in crossing]
    ties += [Reason.of("blocks_side_channel", name=name) for name in tracing.partition_channels]
    arrays = [Reason.of("blocks_assigned_attribute", name=join_names([change])) for change in tracing.overwritten]
    counts = tuple(len(cell.parts) for cell in structure.sums)
    pipeline_obstacle = next(iter(channels + arrays), "")
    tensor_obstacle = next(iter(channels + ties), "")
    weights_obstacle = next((Reason.of("weights_side_channel", name=name) for name in tracing.side_channels), "")
    return Trace(calls, parameters, counts, pipeline_obstacle, tensor_obstacle, weights_obstacle)
