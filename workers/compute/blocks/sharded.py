"""The block executor with weight sharding (ZeRO-3): binds each block's weights while it runs, and refuses other reads.

Outside its windows, a weight of another rank is a placeholder of NaNs. Reading it is refused on its owner too, so that
the outcome does not depend on which rank computes a micro-batch.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from mindspore import Parameter, Tensor, nn

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.blocks.dataflow import FlowTracker, Origin
from workers.compute.blocks.executor import BlockExecutor, StagePass
from workers.compute.blocks.forward import Outputs
from workers.compute.blocks.gathering import GatherBuffers
from workers.compute.blocks.structure import Block
from workers.compute.blocks.tape import Variable
from workers.compute.blocks.trees import Tree
from workers.compute.cells.half_storage import needs_upcast
from workers.compute.device.arrays import Value
from workers.compute.engine.executor import BackwardResult, MicroBatch
from workers.compute.engine.model import Model
from workers.compute.engine.side_effects import Watchlist, refuse_undeclared
from workers.compute.engine.weight_exchange import WeightExchange
from workers.compute.internals.cells import get_own_parameters
from workers.compute.transport.pipeline import Boundary
from workers.numerics.weight_sharding import WeightShards, Window, find_window

NO_WINDOW = Window("", frozenset(), has_backward=True, slots=())


class ShardedExecutor(BlockExecutor):
    """See BlockExecutor for the other arguments. Its passes must run within those of `weight_exchange`."""

    def __init__(self, sharding: WeightShards, cast: Collection[str], model: Model, *arguments: Any) -> None:
        super().__init__(model, *arguments)
        index = model.mesh.weight_rank
        self.buffers = GatherBuffers(self.blocks.store, self.traced.trace.parameters, sharding, index, cast)
        self.weight_exchange = WeightExchange(sharding, index, self.buffers)
        owners = ((cell, item) for cell in self.blocks.structure.cells for item in get_own_parameters(cell).values())
        self.cast_cells = {id(cell): x.name for cell, x in owners if x is not None and x.name in self.buffers.cast}
        """For each cell with weights that are gathered in bfloat16, the name of one."""

    def _create_pass(self, run: int, batch: MicroBatch, received: Boundary | None) -> StagePass:
        return ShardedPass(self, run, batch, received)


class ShardedPass(StagePass):
    """A StagePass that follows the gather schedule."""

    def __init__(self, executor: ShardedExecutor, run: int, batch: MicroBatch, received: Boundary | None) -> None:
        super().__init__(executor, executor.stages[run], batch, received)
        self._exchange = executor.weight_exchange
        self._buffers = executor.buffers
        self._schedule = executor.weight_exchange.sharding.schedules[run]
        self._cast_cells = executor.cast_cells
        self._called: set[int] | None = set()
        """The cells among `cast_cells` that have run. None in the backward pass."""
        self._current = -1
        self._windows: dict[int, int] = {}
        """The window of each call that has one."""
        self._loans: list[tuple[dict[str, Value], Watchlist]] = []
        self._follows_block = False

    def run_forward(self) -> Boundary | None:
        """See StagePass.run_forward."""
        with self._lending(self._schedule.resident):
            return super().run_forward()

    def run_backward(self, received: Boundary | None, divisor: float) -> BackwardResult:
        """See StagePass.run_backward."""
        self._called = None
        with self._lending(self._schedule.resident):
            return super().run_backward(received, divisor)

    def call_block(self, index: int, block: Block, tensors: Sequence[Tensor], tree: Tree) -> Outputs:
        """See ForwardPass.call_block."""
        self._refuse_outside(NO_WINDOW, self.flow.read | self.flow.find_origins(tensors), block)
        return super().call_block(index, block, tensors, tree)

    def watch(self, parameters: Sequence[Parameter]) -> None:
        """See ForwardPass.watch. A gathered weight is compared before its buffer is reused."""
        remaining = {item.name: item for item in parameters if not needs_upcast(item)}
        for values, watched in self._loans:
            watched.add({name: values[name] for name in remaining.keys() & values.keys()})
            remaining = {name: item for name, item in remaining.items() if name not in values}
        super().watch([*remaining.values()])

    def _compute_local(self, index: int, block: Block, tensors: Sequence[Tensor], tree: Tree) -> Outputs:
        window = self._enter_window(index, block)
        if window is NO_WINDOW:
            self._refuse_outside(window, [item.name for item in block.parameters], block)
        with self._lending(window.names), self._following_foreign(block, window):
            outputs, tree = super()._compute_local(index, block, tensors, tree)
        self._refuse_outside(window, [name for name, _ in self.tape.records[-1].uses], block)
        if not window.has_backward and any(item.requires_grad for item in outputs):
            self._refuse_outside(NO_WINDOW, window.names, block)
        for item in outputs:
            item.array = self._buffers.detach(item.array)
        return outputs, tree

    def _enter_window(self, index: int, block: Block) -> Window:
        number = find_window(self._schedule.windows, self._current, block.path)
        if number is None:
            return NO_WINDOW
        self._current = number
        self._exchange.enter_window(number)
        window = self._schedule.windows[number]
        if window.has_backward:
            self._windows[index] = number
        return window

    def _rewind_record(self) -> None:
        number = self._windows.get(len(self.tape.records) - 1)
        if number is None:
            super()._rewind_record()
            return
        self._exchange.enter_window(number)
        with self._lending(self._schedule.windows[number].names):
            super()._rewind_record()

    @contextmanager
    def _lending(self, names: Collection[str]) -> Iterator[None]:
        """Bind gathered weights within the context. Raise ProgramError if it changes one."""
        values = self._buffers.list_lent(names)
        watched = Watchlist()
        self._loans.append((values, watched))
        try:
            with self.blocks.store.lending(values) as list_moved:
                yield
                refuse_undeclared(sorted({*list_moved(), *watched.list_changed()}))
        finally:
            self._loans.pop()

    @contextmanager
    def _following_foreign(self, block: Block, window: Window) -> Iterator[None]:
        """Follow the operators of a block whose Python code can reach other weights. The tape misses frozen ones."""
        called = [block] if block.cells else self.blocks.structure.losses
        reachable = (name for each in called for name in each.foreign_parameters)
        foreign = {name for name in reachable if name in self._stage.windowed and name not in window.names}
        if not foreign:
            yield
            return
        outer = self.flow
        inner = FlowTracker(foreign, self._executor.label)
        self.flow = inner
        self._follows_block = True
        try:
            yield
        finally:
            self.flow = outer
            self._follows_block = False
        self._refuse_outside(window, inner.read, block)

    def _run_python(self, block: Block, inputs: Sequence[Variable], tree: Tree) -> Outputs:
        with self.flow.following(self._follows_block):
            return super()._run_python(block, inputs, tree)

    def _run_compiled(self, block: Block, inputs: Sequence[Variable], tree: Tree) -> Outputs:
        with self.flow.following(False):  # a graph lists what it reads
            return super()._run_compiled(block, inputs, tree)

    def _call_cell(self, cell: nn.Cell, /, *args: Any, **kwargs: Any) -> Any:
        if self._called is not None and self.is_training and id(cell) in self._cast_cells:
            if id(cell) in self._called:  # its gradients would be added in bfloat16
                raise ProgramError(Reason.of("weights_repeated_cast", name=self._cast_cells[id(cell)]))
            self._called.add(id(cell))
        return super()._call_cell(cell, *args, **kwargs)

    def _refuse_outside(self, window: Window, read: Collection[Origin], block: Block) -> None:
        """Raise ProgramError if something that has been read is a weight outside this window."""
        windowed = self._stage.windowed
        if names := sorted(x for x in read if isinstance(x, str) and x in windowed and x not in window.names):
            raise ProgramError(Reason.of("weights_not_gathered", name=names[0], block=block.path))
