"""Trial runs of a graph-mode rank's stages, as Python and as graphs, on equal inputs, weights and random keys."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

import numpy as np

from workers.common.messages.reason import Reason
from workers.compute.cells.graphs import make_loss_call, make_loss_function
from workers.compute.cells.loss_form import describe_returned, perturb
from workers.compute.device.arrays import make_tensor, read_tensor, to_host
from workers.compute.device.runtime import set_graph_mode
from workers.compute.engine.executor import MicroBatch
from workers.compute.engine.step import Step
from workers.compute.graph.executor import GraphExecutor, select_inputs
from workers.compute.optimizers.eager.update import without_jit, writing_in_place
from workers.compute.rng.eager_checks import refusing_random_operators
from workers.compute.rng.replacements import make_replacements
from workers.compute.rng.substitution import replace_eager_operators
from workers.numerics.state import Array, State


class StageRunner:
    """Runs a rank's stages on the first micro-batch, without its peers. Later stages get dummy inputs."""

    def __init__(self, engine: Step, state: State) -> None:
        assert isinstance(engine.executor, GraphExecutor)
        self._engine = engine
        self._executor = engine.executor
        self._model = engine.model
        self._state = state
        self._before: dict[str, Array] = {}
        self._arrays: Sequence[Array] = ()

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Enclose runs, and restore the training state afterwards."""
        engine = self._engine
        self._before = self._state.copy()
        self._arrays = engine.feed.fetch(engine.sampling.ids(0, 0), 0).arrays
        try:
            with engine.tp_group.alone():
                yield
        finally:
            self._executor.discard()
            self._state.write(self._before)
            self._before = {}
            engine.drop_metrics()

    @contextmanager
    def uncompiled(self) -> Iterator[None]:
        """Select PyNative mode, with the graphs' random operators. Methods such as `add_` write on CPUs too."""
        model = self._model
        shared: Sequence[Any] = model.network.shared_generators
        with ExitStack() as stack:
            for kind in make_replacements(*shared):
                if isinstance(kind, type):
                    stack.enter_context(patch.object(kind, "__call__", kind.__call__))
            replace_eager_operators(shared)
            # A graph may not follow a parameter to other memory, as in MindSpore 2.7.
            stack.enter_context(writing_in_place((), operators=()))
            stack.enter_context(refusing_random_operators(Reason.of("who_both")))
            stack.enter_context(without_jit())
            stack.callback(set_graph_mode, True)
            set_graph_mode(False)
            yield

    def run_python(self, nudge: float, *, has_other_samples: bool = False) -> list[Array]:
        """Return each stage's activations, or the loss sum of the last."""
        model = self._model
        batch = self._begin(nudge)
        outputs = []
        for graphs in self._executor.stages:
            arrays = [np.array(item) for item in select_inputs(graphs.stage, batch, None)]
            if has_other_samples:
                arrays = [np.roll(item / 2 if item.dtype.kind == "f" else item, 1, 0) for item in arrays]
            model.reseed(*batch.key)
            try:
                if graphs.stage.is_last:
                    call = make_loss_function(graphs.program, model.network.loss_readers[True])
                    output = call(*map(make_tensor, arrays))[0]
                else:
                    output = graphs.program.network(*map(make_tensor, arrays))
                outputs.append(read_tensor(output).astype(np.float64).ravel())
            finally:
                model.transfer.bind()  # an operator may have moved a parameter
        return outputs

    def run_graphs(self, nudge: float) -> list[Array]:
        """Return the same outputs as the graphs compute them."""
        batch = self._begin(nudge)
        outputs = []
        for run in range(len(self._executor.stages)):
            boundary: Any = self._executor.forward(batch, run, None)
            output = self._executor.backward(batch, run, None).loss if boundary is None else to_host(boundary)
            outputs.append(np.array(output, np.float64).ravel())
        return outputs

    def compute_python_loss(self, nudge: float, arrays: Sequence[Array], key: int) -> float:
        """Return the first value of the only stage's loss, without dropout and batch statistics."""
        model = self._model
        self._begin(nudge)
        model.reseed(self._engine.sampling.seed, 0, key)
        call = make_loss_call(self._executor.stages[0].program)
        try:
            with model.network.isolating_samples(is_training=True):
                return describe_returned(call(*(make_tensor(np.array(item)) for item in arrays))).first
        finally:
            model.transfer.bind()

    def compute_graph_loss(self, nudge: float, arrays: Sequence[Array], key: int) -> float:
        """Return the only stage's mean loss for a batch whose shape is compiled."""
        self._begin(nudge)
        batch = MicroBatch((self._engine.sampling.seed, 0, key), len(arrays[0]), arrays)
        self._executor.forward(batch, 0, None)
        output = self._executor.backward(batch, 0, None)
        return output.loss / output.weight

    def _begin(self, nudge: float) -> MicroBatch:
        self._state.write(self._before)
        for item in self._model.weights:
            self._state.arrays[item.name][...] = perturb(self._before[item.name], nudge)
        self._model.transfer.flush()
        return MicroBatch((self._engine.sampling.seed, 0, 0), len(self._arrays[0]), [x.copy() for x in self._arrays])
