"""Data-flow analysis of the code between the blocks: what each call needs from earlier calls and from parameters.

The code is rerun on the trace's example outputs under a FlowTracker. What escapes is needed by all later calls.

At startup, each stage must compute the same arguments with placeholders as without, or it gets all earlier outputs.
"""

import inspect
import logging
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from typing import Any

from mindspore import Parameter, Tensor

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.messages.reason import Reason
from workers.compute.blocks.appends import list_extended
from workers.compute.blocks.dataflow import FlowTracker, Origin, Origins
from workers.compute.blocks.forward import BlockNetwork, ForwardPass, Outputs
from workers.compute.blocks.liveness import list_held_tensors, list_live_values
from workers.compute.blocks.structure import Block
from workers.compute.blocks.tape import Tape, Variable
from workers.compute.blocks.tracing import Example, Traced, substituting_weights
from workers.compute.blocks.trees import Tree, flatten
from workers.compute.device.arrays import is_floating
from workers.compute.device.faults import raise_if_fault
from workers.compute.engine.executor import MicroBatch
from workers.compute.internals.autograd import pausing_gradients
from workers.compute.rng.eager_checks import read_generators
from workers.numerics.placement import BlockCall, OutputId, Trace, mark_outer

log = logging.getLogger(__name__)


class StageEnd(BaseException):
    """Leaves the user's `construct` after a stage's last block. User code that catches Exception lets it pass."""


class MarkingTape(Tape):
    """Gives the tensors of user code their origin, if `is_followed`."""

    def __init__(
        self, parameters: Mapping[str, Parameter], flow: FlowTracker, is_followed: Callable[[OutputId], bool]
    ) -> None:
        super().__init__(parameters)
        self._flow = flow
        self._is_followed = is_followed

    def expose(self, variable: Variable) -> Tensor:
        """Return the variable's tensor, and mark it with its origin if that is followed."""
        tensor = super().expose(variable)
        if variable.origin is not None and self._is_followed(variable.origin):
            self._flow.mark([tensor], frozenset([variable.origin]))
        return tensor


class FollowedPass(ForwardPass):
    """A pass in which `flow` is paused for everything but the code between the blocks."""

    flow: FlowTracker

    def _call(self, block: Block, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        if len(self._position) > 1:
            return super()._call(block, args, kwargs)
        with self.flow.following(False):
            return super()._call(block, args, kwargs)

    def _reseed(self, *args: Any) -> None:
        with self.flow.following(False):
            super()._reseed(*args)

    def _write_keys(self) -> None:
        with self.flow.following(False):
            super()._write_keys()


@dataclass(frozen=True, slots=True)
class CallNeeds:
    """What one call depends on."""

    block: str
    required: Origins
    captured: Origins
    """The parameters that the block reads without registering them."""
    live: Origins
    """What the code before the call could read on another branch."""


class DependencyFinder:
    """Completes a trace with the dependencies that the tape does not show."""

    def __init__(self, blocks: BlockNetwork) -> None:
        self.blocks = blocks
        self.names = {item.name for item in blocks.network.list_parameters()}
        self.captured: dict[Hashable, Origins] = {}
        """For each kind of block that runs as Python, see CallNeeds.captured."""
        self.saves_buffers = bool(blocks.network.program.buffers)
        """Whether a backward pass of uncompiled code may read a buffer."""

    def amend(self, traced: Traced, batch: MicroBatch, examples: Sequence[Example]) -> Trace:
        """Return the trace with the dependencies of a batch added. `examples` are from that batch's own trace."""
        trace = traced.trace
        rerun = DependencyPass(self, batch, examples)
        try:
            rerun.follow(traced.weights)
        except Exception as error:  # generated values may cause any error; real ones appeared in the trace
            raise_if_fault(error)
            log.debug("the code between the blocks does not run on generated values", exc_info=True)
        self.saves_buffers |= not rerun.flow.saved.isdisjoint(self.blocks.buffers)
        trace = mark_outer(trace, rerun.flow.read.union(*(each.required for each in rerun.needs)))
        needs = dict(enumerate(rerun.needs))
        unmatched = [call for call in trace.calls if call.index not in needs or needs[call.index].block != call.block]
        if unmatched:
            obstacle = Reason.of("blocks_other_calls", block=unmatched[0].block)
            return replace(trace, pipeline_obstacle=trace.pipeline_obstacle or obstacle)
        calls = (self._amend_call(call, needs[call.index], rerun.flow.may_branch) for call in trace.calls)
        # A cache outlives a layout, so no rank may fill one from placeholders.
        cached = {name: info for name, info in trace.parameters.items() if name in rerun.stored}
        frozen = {name: replace(info, is_global=True) for name, info in cached.items() if info.is_constant}
        return replace(trace, calls=tuple(calls), parameters={**trace.parameters, **frozen})

    def _amend_call(self, call: BlockCall, needs: CallNeeds, may_branch: bool) -> BlockCall:
        names = {item for item in needs.required | needs.captured if isinstance(item, str)}
        parameters = call.parameters | {name for name in self.blocks.buffers if name in needs.captured}
        return replace(
            call,
            parameters=parameters,
            reads=(call.reads | names) - parameters,
            inputs=call.inputs | _select_outputs(needs.required),
            possible_inputs=call.possible_inputs | _select_outputs(needs.live if may_branch else ()),
        )


class DependencyPass(FollowedPass):
    """Runs the code between the blocks, and one block of each kind that is not compiled."""

    def __init__(self, finder: DependencyFinder, batch: MicroBatch, examples: Sequence[Example]) -> None:
        self.flow = FlowTracker(finder.names, "muster_origins")
        tape = MarkingTape(finder.blocks.store.parameters, self.flow, lambda _: True)
        super().__init__(replace(finder.blocks, compiles=False), batch, TensorParallelGroup(), tape)
        self._finder = finder
        self._examples = examples
        self.needs: list[CallNeeds] = []
        self.stored: Origins = frozenset()
        """The origins of the tensors that the pass left in Python state."""
        self._live: Origins = frozenset()
        self._generators: object = None

    def follow(self, weights: Mapping[str, Any]) -> None:
        """Run the pass on the trace's weights."""
        mode = nullcontext() if self.is_training else self.blocks.network.evaluating()
        with self.blocks.structure.state.restoring() as initial, substituting_weights(self.blocks, weights), mode:
            with suppress(StageEnd), self.flow.following():
                self.run()
            self.stored = self.flow.find_origins(list_held_tensors(change.new for change in initial.find_changes()))

    def call_block(self, index: int, block: Block, tensors: Sequence[Tensor], tree: Tree) -> Outputs:
        """Record which earlier outputs the call needs, and return example outputs instead of running the block."""
        self.flow.may_branch |= read_generators() != self._generators
        required = self.flow.find_origins([*tensors, *self._list_assigned(index, block, tree)]) | self.flow.escaped
        self.needs.append(CallNeeds(block.path, required, self._find_captured(index, block, tensors, tree), self._live))
        if index + 1 == len(self._examples):
            raise StageEnd
        live = list_held_tensors(list_live_values(inspect.currentframe(), ForwardPass.run.__code__))
        outputs = make_outputs(index, self._examples[index].arrays)
        self._live = self.flow.find_origins(live).union((index, position) for position in range(len(outputs)))
        return outputs, self._examples[index].tree

    def _reseed(self, *args: Any) -> None:
        super()._reseed(*args)
        self._generators = read_generators()

    def _list_assigned(self, index: int, block: Block, tree: Tree) -> list[Tensor]:
        """Return the tensors that a call can reach through Python state, except in the lists to which it appends."""
        called = [block] if block.cells else self.blocks.structure.losses
        states = [each.read_state(tree) for each in called]
        lists = [states[0].find_lists()[name] for name in list_extended(self._examples[index].tree)]
        collected = {id(item) for item in flatten(lists)[0]}
        reached = (item for state in states for key, item in state.arrays.items() if key not in collected)
        return [item for item in reached if isinstance(item, Tensor)]

    def _find_captured(self, index: int, block: Block, tensors: Sequence[Tensor], tree: Tree) -> Origins:
        """Return the foreign parameters that an uncompiled block reads. A graph lists its own."""
        is_compiled = self._finder.blocks.compiles and block.is_compilable and tree.is_plain
        is_compiled &= block.path not in self.blocks.fallbacks
        changes = block.initial_state.find_changes()
        kind = block.get_kind(self.is_training, changes) if block.cells else (block.path, self.is_training)
        if not is_compiled and kind not in self._finder.captured:
            own = {item.name for item in block.parameters}
            self._finder.captured[kind] = self._list_operands(index, block, tensors, tree) - own
        return self._finder.captured.get(kind, frozenset())

    def _list_operands(self, index: int, block: Block, tensors: Sequence[Tensor], tree: Tree) -> Origins:
        inner = FlowTracker(self._finder.names, "muster_operands")
        inputs = self.tape.cut(tensors)
        outer = self.flow
        self.flow = inner
        try:
            with pausing_gradients(), inner.following():
                self.compute(index, block, inputs, tree)
        except Exception as error:  # the inputs are generated, and some operators exist in graphs only
            raise_if_fault(error)
            log.debug("block %s does not run on generated values", block.path, exc_info=True)
        self.flow = outer
        outer.saved |= inner.saved
        return frozenset(inner.read)


def make_outputs(index: int, arrays: Sequence[Any]) -> list[Variable]:
    """Return constants as the outputs of a call that is not computed."""
    outputs = [Variable(array, False) for array in arrays]
    for position, item in enumerate(outputs):
        item.origin = index, position
    return outputs


def list_discrete_outputs(examples: Sequence[Example]) -> frozenset[OutputId]:
    """Return the outputs whose type has no NaN."""
    return frozenset(
        (index, position)
        for index, example in enumerate(examples)
        for position, array in enumerate(example.arrays)
        if not is_floating(array.dtype)
    )


def _select_outputs(origins: Collection[Origin]) -> set[OutputId]:
    return {item for item in origins if not isinstance(item, str)}
