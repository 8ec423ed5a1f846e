"""The graph executor, which compiles the forward and backward passes of a whole stage as one graph.

A graph cannot keep activations between runs, so all pipeline stages but the last keep each micro-batch's input and
recompute the forward pass. Before the first generation, dummy tensors replace incoming activations and gradients.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, nn

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.messages.reason import Reason
from workers.common.wire.activity import Activity
from workers.compute.cells.graphs import get_dynamic_inputs
from workers.compute.device.arrays import LINK, Value, make_tensor, read_tensor, read_tensors, view_tensor, wait_for
from workers.compute.engine.executor import BackwardResult, MicroBatch, restore_scale
from workers.compute.engine.model import Model
from workers.compute.engine.side_effects import SideEffectGuard, refuse_constant_noise
from workers.compute.graph.partition import Stage, make_dummy_tensor
from workers.compute.rng import graph_checks
from workers.compute.tensor_parallel.sliced_layers import ColumnParallelDense, PartitionSum
from workers.compute.tensor_parallel.sums import Sum
from workers.compute.transport.pipeline import Boundary, PackedTensors
from workers.data.seeding import seed_sample
from workers.program import Program, evaluates_loss

TENSOR_PARALLEL_CELLS = Sum, ColumnParallelDense, PartitionSum
"""The cell types that tensor parallelism partitions."""


@dataclass(frozen=True, slots=True)
class StageGraphs:
    """The graphs of one virtual stage, each compiled on first use."""

    stage: Stage
    program: Program
    """The program with this stage's cells as its network."""
    forward: nn.Cell | None
    """None on the last stage, whose gradient graph is its only forward pass."""
    gradient: nn.Cell
    evaluation: nn.Cell
    weights: Sequence[Parameter]
    """The parameters whose gradients `gradient` returns."""
    parameters: Collection[str]


class GraphExecutor:
    """An Executor that runs each stage as compiled graphs. The gradient graph recomputes the forward pass."""

    def __init__(
        self, model: Model, make_graphs: Callable[[], Sequence[StageGraphs]], tp_group: TensorParallelGroup
    ) -> None:
        self.model = model
        self._make_graphs = make_graphs
        self._tp_group = tp_group
        self.watch_compilation: Callable[[], AbstractContextManager[object]] = nullcontext
        """Encloses the first run of a graph on inputs of a shape."""
        self.reset_graphs()
        self.load = sum(each.stage.load for each in self.stages)

    def reset_graphs(self) -> None:
        """Replace the graphs by ones that are not compiled yet."""
        model = self.model
        self.stages = self._make_graphs()
        self.is_probed = False
        """After the startup probe, the order in which graphs are compiled depends on the rank."""
        constants = {item.name: key for key, item in model.parameters.items() if key not in model.buffers}
        self._guard = SideEffectGuard(constants, model.transfer, model.network.roots)
        self._inputs: dict[object, Sequence[Value]] = {}
        self._compiled: set[tuple[object, ...]] = set()
        self._evaluated: set[tuple[object, ...]] = set()

    def needs_samples(self, run: int) -> bool:
        """Return whether the stage is the first or the last one. The others read only their boundary."""
        return self.stages[run].stage.is_first or self.stages[run].stage.is_last

    def forward(self, batch: MicroBatch, run: int, received: Boundary | None) -> Boundary | None:
        """Keep the stage's inputs for the backward pass, and run its forward graph if it has one."""
        graphs = self.stages[run]
        inputs = select_inputs(graphs.stage, batch, received)
        self._inputs[run, batch.key] = inputs
        if graphs.forward is None:
            return None
        with self.model.restoring_buffers():  # buffer updates count once, in the recomputation
            return _copy_output(self._run_training(graphs.forward, inputs, batch))

    def backward(self, batch: MicroBatch, run: int, received: Boundary | None) -> BackwardResult:
        """Run the gradient graph on the kept inputs, and accumulate its gradients and buffer updates."""
        graphs = self.stages[run]
        model = self.model
        inputs = self._inputs.pop((run, batch.key))
        if not graphs.stage.is_last:
            assert not isinstance(received, PackedTensors), "a graph's boundary is one tensor"
            output_gradient = make_dummy_tensor(graphs.stage.gives, batch.samples) if received is None else received
            inputs = (*inputs, output_gradient)
        with model.restoring_buffers() as before:
            scalars, gradients, *input_gradients = self._run_training(graphs.gradient, inputs, batch)
            batch.on_launched()
            for name, value in model.read_buffer_updates(graphs.parameters, before, batch.samples):
                batch.accumulate(name, value)
        values = [float(array.item()) for array in read_tensors(scalars)] if graphs.stage.is_last else []
        divisor = model.find_divisor(values[1]) if graphs.stage.is_last else batch.divisor
        if self._has_row_weight(batch, is_training=True):
            divisor *= batch.samples / values[1]
            values[1] = float(batch.samples)
        for parameter, gradient in zip(graphs.weights, gradients, strict=True):
            if parameter.name in model.slots:
                batch.accumulate(parameter.name, restore_scale(view_tensor(gradient), divisor))
        boundary = None if graphs.stage.is_first else _copy_output(input_gradients[0][0])
        if not graphs.stage.is_last:
            return BackwardResult(boundary)
        loss, weight, *further = values
        metrics = model.network.loss_readers[True].name_scalars(further)
        return BackwardResult(boundary, loss * divisor / model.loss_scale, weight, metrics)

    def evaluate(self, batch: MicroBatch, run: int, received: Boundary | None) -> Boundary:
        """Run the evaluation graph, and return the stage's output or, on the last stage, the evaluation's sums."""
        graphs = self.stages[run]
        self.model.reseed(*batch.key)
        inputs = select_inputs(graphs.stage, batch, received)
        signature = (run, *(array.shape for array in inputs))
        is_new = signature not in self._evaluated
        self._evaluated.add(signature)
        with self.model.network.evaluating(), self.watch_compilation() if is_new else nullcontext():
            if is_new and self.is_probed:  # the result counts, so the first one is discarded as in `_warm_up`
                with self._tp_group.alone():
                    self._run(graphs.evaluation, inputs)
                self.model.reseed(*batch.key)
            outputs = self._run(graphs.evaluation, inputs)
        if not graphs.stage.is_last:
            return _copy_output(outputs)
        if self.model.program.evaluate is not None and self.model.program.evaluate.metrics:
            outputs, network_outputs = outputs
            if batch.keep_outputs is not None:
                batch.keep_outputs(network_outputs)
        sums = outputs if isinstance(outputs, tuple) else (outputs,)
        values = np.array([float(read_tensor(item)) for item in sums])
        evaluation = self.model.program.evaluate
        if evaluation is not None and evaluates_loss(evaluation) and self._has_row_weight(batch, is_training=False):
            values *= batch.samples / values[1]
        return values

    def _has_row_weight(self, batch: MicroBatch, *, is_training: bool) -> bool:
        """Return whether the graph has weighted a mean by the first column's rows, although they are not samples."""
        reader = self.model.network.loss_readers[is_training]
        is_whole = self.stages[0].stage.is_first and self.stages[0].stage.is_last
        has_own_weight = reader.reads_weight and reader.has_read_weight
        return is_whole and not has_own_weight and len(batch.arrays[0]) != batch.samples

    def discard(self) -> None:
        """Drop the kept inputs of the micro-batches in flight."""
        self._inputs.clear()

    def check_shared_generators(self) -> None:
        """Raise ProgramError if a partitioned network calls random functions, whose results depend on the layout."""
        network = self.model.network
        cells = (cell for root in network.roots for _, cell in root.cells_and_names())
        if self.model.mesh.layout.stages > 1 or any(isinstance(cell, TENSOR_PARALLEL_CELLS) for cell in cells):
            shared = {cell.key.name for cell in network.shared_generators}
            for graphs in self.stages:
                graph_checks.refuse_shared(graphs.gradient.get_func_graph_proto(), shared)

    def refuse_hidden(self) -> None:
        """Raise ProgramError if a compiled graph uses stateful random operators or parameters outside the state."""
        model = self.model
        update = self.model.update
        known = {item.name for item in (*model.parameters.values(), *(cell.key for cell in model.network.generators))}
        for graphs in self.stages:
            graph_checks.refuse_hidden(Reason.of("who_both"), graphs.gradient.get_func_graph_proto(), known)
        if update.graph is not None:  # the guard has checked the other graphs for random operators
            what = Reason.of("who_update")
            proto = update.graph.get_func_graph_proto()
            graph_checks.refuse_random(what, proto + graph_checks.serialize_subgraphs(update.graph, proto))
            scratch = *update.scratch, *(() if model.supervisor is None else model.supervisor.parameters)
            graph_checks.refuse_hidden(what, proto, known | {item.name for item in scratch})
        if not self._evaluated:
            return
        for graphs in self.stages:
            graph_checks.refuse_hidden(Reason.of("who_evaluation"), graphs.evaluation.get_func_graph_proto(), known)

    def _run_training(self, graph: nn.Cell, arrays: Sequence[Value], batch: MicroBatch) -> Any:
        """Run a graph with the micro-batch's random keys, compiling it first if needed."""
        signature = (id(graph), *(array.shape for array in arrays))
        if signature not in self._compiled:
            batch.report(Activity.COMPILE)
            self._warm_up(graph, arrays, batch)
            self._compiled.add(signature)
        self.model.reseed(*batch.key)
        batch.report(Activity.COMPUTE)
        outputs = self._run(graph, arrays)
        self._tp_group.raise_deferred()
        return outputs

    def _warm_up(self, graph: nn.Cell, arrays: Sequence[Value], batch: MicroBatch) -> None:
        """Compile a graph and discard its first result: with unpinned threads, only that run flushes denormals."""
        self.model.reseed(*batch.key)
        if self.is_probed:  # the compiler turns draws from the global generators into constants
            seed_sample(batch.key[0], *(size for array in arrays for size in array.shape))
        is_partitioned = self.load * self._tp_group.load < 1
        check = refuse_constant_noise() if is_partitioned else nullcontext()
        # Peers may have compiled already, and would not join the all-reduces of this run.
        with self.model.restoring_buffers(), check, self.watch_compilation(), self._tp_group.alone():
            self._run(graph, arrays)
            self.model.transfer.bind()  # the first run may have moved the parameters

    def _run(self, graph: nn.Cell, arrays: Sequence[Value]) -> Any:
        tensors = [make_tensor(array) for array in arrays]
        if graph.get_inputs() is None:
            dynamic_inputs = get_dynamic_inputs(self.model.program, tensors, is_training=graph.training)
            if dynamic_inputs:
                graph.set_inputs(*dynamic_inputs)
        with self._guard.watch(graph):
            outputs = self.model.transfer.run(graph, tensors)
            if (first := _find_first_tensor(outputs)) is not None:
                wait_for(first)
        return outputs


def _find_first_tensor(value: Any) -> Tensor | None:
    if not isinstance(value, tuple | list | dict):
        return value if isinstance(value, Tensor) else None
    found = map(_find_first_tensor, value.values() if isinstance(value, dict) else value)
    return next((tensor for tensor in found if tensor is not None), None)


def _copy_output(tensor: Tensor) -> Value:
    """Return a boundary that stays on the device. The graph's next run may reuse the tensor's memory."""
    return view_tensor(tensor).copy() if LINK.is_copying else read_tensor(tensor)


def select_inputs(stage: Stage, batch: MicroBatch, received: Boundary | None) -> Sequence[Value]:
    """Return a stage's activations or first sample column, followed on the last stage by the other columns."""
    assert not isinstance(received, PackedTensors), "a graph's boundary is one tensor"
    if received is None:
        received = batch.arrays[0] if stage.is_first else make_dummy_tensor(stage.takes, batch.samples)
    return (received, *batch.arrays[1:]) if stage.is_last else (received,)
