"""The executor of blocks and eager mode: runs a pipeline stage's forward and backward passes block by block.

Activations stay on the autograd tape between the passes. Each gradient is freed once it is accumulated.

On an accelerator, each synchronization empties the device's queue. The executor synchronizes twice per micro-batch,
between the passes: for one flag that says whether a frozen parameter has changed, and for the loss and its weight. If
the program's cells hold tensors with one element, comparing them takes two more.
"""

from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import count

import numpy as np
from mindspore import Tensor

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.activity import Activity
from workers.compute.blocks.boundaries import make_placeholder, pack, unpack
from workers.compute.blocks.cast_copies import CastCopies, select_cast_buckets
from workers.compute.blocks.dataflow import FlowTracker, Origin
from workers.compute.blocks.dependencies import FollowedPass, MarkingTape, StageEnd, make_outputs
from workers.compute.blocks.differentiation import clear_shape_cache, copying_saved
from workers.compute.blocks.forward import BlockNetwork, Outputs
from workers.compute.blocks.sequence import Chunks, drop_values
from workers.compute.blocks.structure import Block
from workers.compute.blocks.tape import CallRecord, Tape, Variable, add
from workers.compute.blocks.tracing import Example, Traced, run_trace
from workers.compute.blocks.trees import Tree
from workers.compute.device.arrays import LINK, Value, are_equal, make_full, make_zeros, read_scalars, view_tensor
from workers.compute.engine.executor import BackwardResult, MicroBatch, restore_scale
from workers.compute.engine.model import Model
from workers.compute.internals import autograd
from workers.compute.tensor_parallel.sums import Sum
from workers.compute.transport.pipeline import Boundary
from workers.numerics.placement import OutputId

SHAPE_CACHE_INTERVAL = 16
"""The shape cache is cleared once per this many backward passes that leave no micro-batch in flight."""
_executors = count()


@dataclass(frozen=True, slots=True)
class VirtualStage:
    """One virtual stage of this rank."""

    calls: range | None
    """Positions in the trace. None without pipelining, where the calls may differ from the trace."""
    receives: Collection[OutputId]
    sends: Collection[OutputId] | None
    """None on the last stage."""
    parameters: Collection[str]
    slots: Mapping[str, Mapping[str, str]]
    """The gradient slots of each trained parameter, by block."""
    remote: Collection[str]
    """The parameters that only other stages use."""
    later_buffers: Collection[str]
    """The buffers that a later stage holds."""
    windowed: Collection[str] = ()
    """With weight sharding, the parameters that have values only while their blocks run."""


@dataclass(frozen=True, slots=True)
class ObservedCall:
    """A call of a block by the code between the blocks, or of a `ctx.Sum` within a block."""

    position: tuple[int, ...]
    """The index of the call at each level of nesting."""
    block: Block
    inputs: Sequence[Variable]
    tree: Tree
    tape: Tape


CallObserver = Callable[[ObservedCall, Callable[[], Outputs]], Outputs]
"""Takes a call and the function that computes it, and returns that function's result."""


class BlockExecutor:
    """See Executor. With `saves_buffers`, the tape copies the buffer values that the backward pass needs."""

    def __init__(  # noqa: PLR0913
        self,
        model: Model,
        blocks: BlockNetwork,
        traced: Traced,
        stages: Sequence[VirtualStage],
        tp_group: TensorParallelGroup,
        saves_buffers: bool,
    ) -> None:
        self.model = model
        self.blocks = blocks
        self.traced = traced
        self.tp_group = tp_group
        self.stages = stages
        seconds = [call.seconds for call in traced.trace.calls]
        all_calls = range(len(seconds))
        own_seconds = sum(seconds[index] for stage in stages for index in stage.calls or all_calls)
        self.load = own_seconds / sum(seconds)
        self._in_flight: dict[object, StagePass] = {}
        self._drains = count()
        self.label = f"muster_placeholders_{next(_executors)}"
        """Marks the tensors computed from placeholders. A mark may outlive the layout."""
        self.positions = {call.index: position for position, call in enumerate(traced.trace.calls)}
        self.copied_buffers = [blocks.store.parameters[name] for name in model.buffers] if saves_buffers else []
        self.block_buffers = {call.block: sorted(model.buffers.keys() & call.parameters) for call in traced.trace.calls}
        self.casts = CastCopies(blocks.store, select_cast_buckets(model, blocks.store, traced.trace))
        self._examples = {_describe_batch(traced.batch): traced.examples}
        self.observe_call: CallObserver | None = None
        """Observes the passes that begin while it is set."""

    def needs_samples(self, run: int) -> bool:
        """See Executor.needs_samples. Every stage derives masks and positions from the columns itself."""
        return True

    def forward(self, batch: MicroBatch, run: int, received: Boundary | None) -> Boundary | None:
        """Run a stage's forward pass, accumulate its buffer updates, and keep its tape for the backward pass."""
        batch.report(Activity.COMPUTE)
        self.model.transfer.flush()
        stage = self._create_pass(run, batch, received)
        self._in_flight[run, batch.key] = stage
        # Each buffer is accumulated once, by this rank's last stage that holds it.
        buffers = self.model.buffers.keys() & self.stages[run].parameters
        buffers.difference_update(*(later.parameters for later in self.stages[run + 1 :]))
        with self.model.restoring_buffers() as before:
            with self.tp_group.running_pass(("forward", run, _describe_batch(batch))):
                boundary = stage.run_forward()
            for name, value in self.model.read_buffer_updates(buffers, before, batch.samples):
                batch.accumulate(name, value)
        return boundary

    def backward(self, batch: MicroBatch, run: int, received: Boundary | None) -> BackwardResult:
        """Run a stage's backward pass from the tape of its forward pass, and then drop the tape."""
        batch.report(Activity.COMPUTE)
        stage = self._in_flight[run, batch.key]
        with self.model.restoring_buffers(), self.tp_group.running_pass(("backward", run, _describe_batch(batch))):
            result = stage.run_backward(received, batch.divisor)
        del self._in_flight[run, batch.key]
        if not self._in_flight and next(self._drains) % SHAPE_CACHE_INTERVAL == 0:
            clear_shape_cache()
        return result

    def evaluate(self, batch: MicroBatch, run: int, received: Boundary | None) -> Boundary:
        """See Executor.evaluate."""
        self.model.transfer.flush()
        stage = self._create_pass(run, batch, received)
        kind = "forward", run, _describe_batch(batch)
        with self.model.network.evaluating(), self.model.restoring_buffers(), self.tp_group.running_pass(kind):
            boundary = stage.run_forward()
        if boundary is not None:
            return boundary
        return np.array(read_scalars([item.array for item in stage.results]))

    def discard(self) -> None:
        """Drop the tapes of the micro-batches in flight."""
        while self._in_flight:
            self._in_flight.popitem()[1].tape.records.clear()  # recomputation makes reference cycles
        self.blocks.store.reattach(())

    def find_examples(self, batch: MicroBatch) -> Sequence[Example]:
        """Return the shapes of all outputs for a batch. The first batch of each shape is traced."""
        key = _describe_batch(batch)
        if key not in self._examples:
            self._examples[key] = tuple(run_trace(self.blocks, batch, self.traced.weights).examples)
        return self._examples[key]

    def _create_pass(self, run: int, batch: MicroBatch, received: Boundary | None) -> "StagePass":
        return StagePass(self, self.stages[run], batch, received)


def _describe_batch(batch: MicroBatch) -> Hashable:
    is_training = batch.key[1] >= 0
    return is_training, *(array.shape for array in batch.arrays)


class StagePass(FollowedPass):
    """The forward and backward passes of one micro-batch through one stage."""

    def __init__(
        self, executor: BlockExecutor, stage: VirtualStage, batch: MicroBatch, received: Boundary | None
    ) -> None:
        self.flow = FlowTracker({*stage.remote, *stage.windowed}, executor.label)
        outputs = {} if received is None else unpack(received)
        self._outputs = outputs
        """The outputs of this stage and the earlier ones, if there is a pipeline. See also `_sending_buffers`."""
        self._executor = executor
        self._stage = stage
        self._traced = executor.traced
        self._model = executor.model
        self._observe_call = executor.observe_call
        omitted = {*filter(self._is_planned, outputs)}.difference(stage.receives)
        self._omitted = omitted
        parameters = {**executor.blocks.store.parameters, **executor.casts.leaves}
        tape = MarkingTape(parameters, self.flow, omitted.__contains__)
        super().__init__(executor.blocks, batch, executor.tp_group, tape)
        calls = self._traced.trace.calls
        self._last = max((calls[position].index for position in stage.calls or ()), default=0)
        # The trace may order a later stage's call before one of this stage. Its outputs are then placeholders.
        skips_calls = stage.calls is not None and any(call.index < self._last for call in calls[stage.calls.stop :])
        self._examples = executor.find_examples(batch) if skips_calls else ()

    def run_forward(self) -> Boundary | None:
        """Run the stage's blocks, and return the boundary for the next stage."""
        has_placeholders = self._stage.calls is not None or bool(self._stage.windowed)
        self._executor.casts.refresh()
        with suppress(StageEnd), self._executor.casts.offering(), self.flow.following(has_placeholders):
            self.run()
        self.check_side_effects()
        sends = self._stage.sends
        if sends is None:
            return None
        sent = (origin for origin in self._outputs if origin in sends or not self._is_planned(origin))
        return pack(self._outputs, {origin: self._outputs[origin].array for origin in sent})

    def _is_planned(self, origin: OutputId) -> bool:
        """Return whether the boundaries cover an output. Buffers and an evaluation's extra outputs are always sent."""
        index, position = origin
        return 0 <= position < len(self._traced.examples[index].arrays)

    @contextmanager
    def intercepting(self) -> Iterator[None]:
        """See ForwardPass.intercepting. Buffers change again before the backward pass, so the tape copies them."""
        buffers = self._executor.copied_buffers
        copying = copying_saved(buffers) if buffers else nullcontext()
        with super().intercepting(), copying:
            yield

    def run_backward(self, received: Boundary | None, divisor: float) -> BackwardResult:
        """Differentiate the stage's blocks, beginning with the loss or with the next stage's gradients."""
        result = BackwardResult(None)
        if received is None:
            result = self._read_results()
            loss = self.results[0]
            divisor = self._model.find_divisor(result.weight)
            loss.add_gradient(make_full(loss.array.shape, self._model.loss_scale / divisor, loss.array.dtype))
        else:
            for origin, gradient in unpack(received).items():
                self._outputs[origin].add_gradient(gradient.array)
        inputs = {origin: self._outputs[origin] for origin in self._stage.receives}
        self._outputs = {}
        self.results = []
        if self.blocks.structure.has_recomputation:
            with self.patching(), self._executor.casts.offering():
                self._accumulate_gradients(divisor)
        else:
            self._accumulate_gradients(divisor)
        gradients = {origin: item.gradient for origin, item in inputs.items() if item.gradient is not None}
        is_first = self._stage.calls is None or self._stage.calls.start == 0
        boundary = None if is_first else pack({origin: inputs[origin] for origin in gradients}, gradients)
        return replace(result, boundary=boundary)

    def _read_results(self) -> BackwardResult:
        """Return the loss, its weight and its further scalars, with one wait for the device."""
        arrays = {name: value for name, value in self.scalars.items() if not isinstance(value, float)}
        loss, weight, *further = read_scalars([*(item.array for item in self.results), *arrays.values()])
        numbers = {name: value for name, value in self.scalars.items() if isinstance(value, float)}
        return BackwardResult(None, loss, weight, numbers | dict(zip(arrays, further, strict=True)))

    def call_block(self, index: int, block: Block, tensors: Sequence[Tensor], tree: Tree) -> Outputs:
        """Compute a block of this stage. An earlier stage's block gives its outputs, and a later one's placeholders."""
        calls = self._stage.calls
        if calls is None:
            return self._compute_local(index, block, tensors, tree)
        position = self._executor.positions.get(index)
        record = self.tape.records[-1]
        self._require_traced(position is not None and block.path == self._traced.trace.calls[position].block)
        assert position is not None
        argument_origins = self.flow.find_origins(tensors) if position in calls else frozenset()
        self._refuse_placeholders(self.flow.escaped | argument_origins)
        examples = self._traced.examples if self.is_training else self._traced.evaluation_examples
        call = self._traced.trace.calls[position]
        example = examples[index]
        buffers = sorted(name for name in call.parameters if name in self.blocks.buffers)
        if position < calls.start:  # an earlier stage has computed it
            self._receive_buffers(index, buffers)
            return [self._outputs[index, at] for at in range(len(example.arrays))], example.tree
        if position >= calls.stop:  # a later stage will compute it
            self._omitted.update((index, at) for at in range(len(example.arrays)))
            return make_outputs(index, [*map(make_placeholder, self._examples[index].arrays)]), example.tree
        with self._sending_buffers(index, buffers):
            outputs, tree = self._compute_local(index, block, tensors, tree)
        used = {name for name, _ in record.uses} & self._traced.trace.parameters.keys()
        self._require_traced(self._omitted.isdisjoint(record.sources) and used <= call.parameters)
        if self._stage.sends is not None:
            self._require_traced(tree == example.tree)
            self._outputs |= {(index, at): item for at, item in enumerate(outputs)}
            if index == self._last:
                raise StageEnd
        return outputs, tree

    @contextmanager
    def _sending_buffers(self, index: int, names: Sequence[str]) -> Iterator[None]:
        """Add the buffers that a call changes to its outputs, at negative positions, if a later stage holds them."""
        parameters = self.blocks.store.parameters
        later = self._stage.later_buffers
        shared = {-1 - number: parameters[name] for number, name in enumerate(names) if name in later}
        before = {position: view_tensor(item).copy() for position, item in shared.items()}
        yield
        for position, item in shared.items():
            value = view_tensor(item)
            if not are_equal(value, before[position]):
                self._outputs[index, position] = Variable(value.copy(), False)

    def _receive_buffers(self, index: int, names: Sequence[str]) -> None:
        """Repeat the buffer updates of an earlier stage's call."""
        for number, name in enumerate(names):
            origin = index, -1 - number
            if origin in self._outputs and name in self._stage.parameters:
                view_tensor(self.blocks.store.parameters[name])[...] = self._outputs[origin].array

    def _refuse_placeholders(self, origins: Collection[Origin]) -> None:
        """Raise ProgramError if a branch that the trace did not take has read something that this stage lacks."""
        if names := sorted(origin for origin in origins if isinstance(origin, str)):
            code = "blocks_outer_buffer" if names[0] in self.blocks.buffers else "pipeline_remote_weight"
            raise ProgramError(Reason.of(code, name=names[0]))
        self._require_traced(not origins)

    def _require_traced(self, is_traced: bool) -> None:
        if not is_traced:
            raise ProgramError(Reason.of("blocks_other_calls", block=self.tape.records[-1].block))

    def _compute_local(self, index: int, block: Block, tensors: Sequence[Tensor], tree: Tree) -> Outputs:
        inputs = self.tape.cut(tensors)
        recomputes = autograd.is_recording() and self.blocks.structure.is_recomputed(block)
        compute = partial(self._checkpoint if recomputes else self.compute, index, block, tree=tree)
        chunks = Chunks.find(block, inputs, tree, self.tape, self._tp_group)
        if block.split is None or chunks is None or not chunks.rows:
            return self._compute_observed(index, block, inputs, tree, compute)
        x, *others = inputs
        if self._is_observed_in_group:
            x = chunks.to_whole(x)
            [y], tree = self._compute_observed(index, block, [x, *others], tree, partial(chunks.showing_whole, compute))
        else:
            [y], tree = self._compute_observed(index, block, [chunks.to_own(x), *others], tree, compute)
        # The ranks of the next stage may have other speeds, and so other chunks.
        is_last = block.split.is_last or (index == self._last and bool(self._model.mesh.layout.speeds))
        output = chunks.to_whole(y) if is_last else chunks.to_own(y)
        drop_values(item for item in (x, y) if item is not output and item.array.shape[0] == chunks.tokens)
        return [output], tree

    @cached_property
    def _is_observed_in_group(self) -> bool:
        """Whether any tensor-parallel rank has an observer. It must see all tokens, which takes all ranks."""
        is_observed = self._observe_call is not None or self.batch.observer is not None
        return any([is_observed, *self._tp_group.exchange_headers(b"observed" * is_observed).values()])

    def _compute_observed(
        self, index: int, block: Block, inputs: list[Variable], tree: Tree, compute: Callable[[list[Variable]], Outputs]
    ) -> Outputs:
        if self._observe_call is None:
            outputs, tree = compute(inputs)
        else:
            call = ObservedCall((index,), block, inputs, tree, self.tape)
            outputs, tree = self._observe_call(call, partial(compute, inputs))
        # The last two calls give the network's own outputs and the loss, which are not rounded.
        is_inner_call = block.cells and index < len(self._traced.examples) - 2
        if is_inner_call and self.blocks.precision.activations == "fp16":
            for item in outputs:
                item.compress()
        if self.batch.observer is not None:
            self.batch.observer.note_outputs(index, block.path, [item.array for item in outputs])
        return outputs, tree

    def _execute(self, block: Block, inputs: Sequence[Variable], tree: Tree) -> Outputs:
        if self._observe_call is not None and isinstance(block.function, Sum) and len(self._position) > 1:
            call = ObservedCall(tuple(self._position), block, inputs, tree, self.tape)
            outputs = self._observe_call(call, partial(super()._execute, block, inputs, tree))
        else:
            outputs = super()._execute(block, inputs, tree)
        # A graph copies a value before it overwrites it, but its backward pass reads the final one from the buffer.
        may_read_buffers = self.blocks.compiles and self._model.buffers
        if may_read_buffers and any(item.requires_grad for item in outputs[0]):
            self.tape.records[-1].segments.append(self._save_buffers(block))
        return outputs

    def _save_buffers(self, block: Block) -> Callable[[], None]:
        """Return a function that gives a block's buffers their present values again."""
        names = {*self._executor.block_buffers.get(block.path, ()), *(item.name for item in block.parameters)}
        buffers = (self.blocks.store.parameters[name] for name in names & self._model.buffers.keys())
        saved = [(item, view_tensor(item).copy()) for item in buffers]

        def restore() -> None:
            for item, values in saved:
                view_tensor(item)[...] = values

        return restore

    def _checkpoint(self, index: int, block: Block, inputs: Sequence[Variable], tree: Tree) -> Outputs:
        """Compute a call, and replace its segments by one that computes it again."""
        tape = self.tape
        segments = tape.records[-1].segments
        restore_buffers = self._save_buffers(block)
        begin = len(segments)
        shared_count = len(tape.shared)
        compute = partial(self.compute, index, block, inputs, tree)
        rewinding = block.save_context(tree)
        outputs, output_tree = compute()
        tape.refuse_overwrites(shared_count)

        def recompute() -> None:
            restore_buffers()
            with self.intercepting(), rewinding():
                for recomputed, original in zip(self.autocast(compute)[0], outputs, strict=True):
                    recomputed.add_gradient(original.take_gradient())
            tape.shared.clear()
            self.blocks.store.reattach((), among={*self.blocks.buffers, *self.blocks.keys})

        # A NumPy array keeps its tensor, and with it the activations. A graph may reuse its output's memory.
        needs_copy = not LINK.is_copying or (self.blocks.compiles and block.is_compilable)
        outputs = [Variable(item.array.copy() if needs_copy else item.array, item.requires_grad) for item in outputs]
        segments[begin:] = [recompute] if any(item.requires_grad for item in outputs) else []
        return outputs, output_tree

    def _accumulate_gradients(self, divisor: float) -> None:
        """Rewind the tape. A slot is accumulated after the earliest call that uses it, and unused slots get zeros."""
        tape = self.tape
        totals: dict[str, Value] = {}
        names = {slot: name for name, slots in self._stage.slots.items() for slot in slots.values()}
        earliest_call = dict.fromkeys(names, 0)
        for index, record in reversed([*enumerate(tape.records)]):
            earliest_call |= {
                self._find_slot(record, name): index for name, _ in record.uses if name in self._stage.slots
            }
        pending = sorted(earliest_call, key=earliest_call.__getitem__)
        while tape.records:
            self._rewind_record()
            self.batch.on_launched()
            record = tape.records.pop()
            for name in [*tape.gradients]:
                slot = self._find_slot(record, name)
                totals[slot] = add(totals.get(slot), tape.gradients.pop(name))
            while pending and earliest_call[pending[-1]] == len(tape.records):
                slot = pending.pop()
                if slot in totals:
                    self.batch.accumulate(slot, restore_scale(totals.pop(slot), divisor))
                else:
                    self.batch.accumulate(slot, make_zeros(self.blocks.store.parameters[names[slot]].shape, np.float32))

    def _rewind_record(self) -> None:
        self.tape.rewind()

    def _find_slot(self, record: CallRecord, name: str) -> str:
        """Return the gradient slot of a parameter in a call. A use that the trace has not seen gets the first slot."""
        slots = self._stage.slots[name]
        return slots.get(record.block) or next(iter(slots.values()))
