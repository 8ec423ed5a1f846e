"""The compiled model of one rank: its gradient, optimizer and evaluation graphs and their parameters."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn
from numpy.typing import NDArray

from workers.compute.cells.barriers import insert_barriers
from workers.compute.cells.graphs import Evaluate, Gradient, get_dynamic_inputs
from workers.compute.cells.loss_scale import LOSS_SCALE_KEY, LossScale
from workers.compute.cells.modes import capture_modes
from workers.compute.cells.parameters import buffers, get_root_cells
from workers.compute.cells.precision import enable_mixed_precision
from workers.compute.device.transfer import create_transfer
from workers.compute.engine.notes import notes_of
from workers.compute.engine.side_effects import SideEffectGuard
from workers.compute.optimizers.sharding import Placement, shard_optimizer
from workers.compute.optimizers.unsharded import UnshardedNetwork
from workers.compute.rng import graph_checks
from workers.compute.rng.dropout import Hashing, keys
from workers.compute.rng.substitution import FUNCTIONS, replace_random_operators
from workers.compute.tensor_parallel.sliced_layers import ColumnParallelDense, PartitionSum
from workers.compute.tensor_parallel.sums import Sum
from workers.messages.reason import Reason
from workers.numerics.flat_buffer import LINE, FlatLayout, Floats, Kind, aligned_zeros, lay_out
from workers.numerics.loss_scale import MIN_SCALE, resolve_loss_scale, update_loss_scale
from workers.numerics.mesh import Mesh
from workers.program import Program
from workers.wire.protocol import Layout, Precision

Array = NDArray[Any]
TENSOR_PARALLEL_CELLS = Sum, ColumnParallelDense, PartitionSum
"""The cell types that tensor parallelism partitions."""


@dataclass(frozen=True, slots=True)
class MicroBatchOutput:
    """The loss and gradients of one micro-batch."""

    loss: float
    weight: float
    gradients: Mapping[str, Floats]
    """Gradients by parameter name."""
    holds: Any
    """The output tensors, which keep the gradients' memory alive."""
    of_input: tuple[Tensor, ...] = ()
    """The gradient of the input, where that comes from another stage."""
    run: int = -1
    """The index of the virtual stage on this rank. -1 is the last or only one."""


GRADIENTS: Mapping[str, Kind] = {"fp32": "gradient", "bf16": "rounded"}
"""The reduction kind for each gradient precision."""


class Model:
    """A built program, compiled on first use.

    `views` holds the parameter values (see Transfer.views), and `notes` holds warnings for the user.
    `placement` defaults to a single rank.
    """

    def __init__(
        self,
        program: Program,
        zeros: Callable[[int], Floats] = aligned_zeros,
        placement: Placement | None = None,
        precision: Precision | None = None,
    ) -> None:
        self._zeros = zeros
        placement = placement or Placement(UnshardedNetwork(program), Mesh(Layout()))
        self._parts = get_root_cells(program)
        self._modes = [capture_modes(part) for part in self._parts]
        self.dropouts: tuple[Hashing, ...] = replace_random_operators(self._parts)
        self.shared_generators = self.dropouts[-FUNCTIONS:]
        """The generators shared by all calls of functional operators such as ops.dropout."""
        self.program = program
        all_stages = [item for _, item in self._own_parameters()]
        program = self.program = self._keep(program)
        precision = precision or Precision()
        for network in self._networks():
            insert_barriers(network)
            enable_mixed_precision(network, precision)
        asked = resolve_loss_scale(precision.loss_scale, precision.compute)
        self.scaler = None if asked == 1.0 else LossScale(asked)
        """Muster's loss scale, applied in addition to the optimizer's own `scale`."""
        self._train()
        self.buffers = tuple(buffers(self._parts, program))
        own = shard_optimizer(program, placement, [item for _, item in self._own_parameters()], all_stages)
        self.optimizer, self.weights, self.weight_shards, self.scale = own.optimizer, own.weights, own.shares, own.scale
        self._apply, self._scratch = own.graph, own.scratch
        self.unsharded_optimizer = frozenset(f"optimizer/{name}" for name in own.unsharded_state)
        self.others = frozenset(item.name for item in self.weights) - {item.name for item in own.updated}
        """The weights that other ranks update."""
        self.notes = (*(note for modes in self._modes if (note := modes.note())),
                      *notes_of(program, self._parts, self.weights, self.scale))  # fmt: skip
        kind = GRADIENTS[precision.gradients]
        self.layout: FlatLayout = lay_out(
            [(item.name, kind, tuple(item.shape)) for item in self.weights]
            + [(item.parameter.name, item.kind, tuple(item.parameter.shape)) for item in self.buffers]
        )
        self.slots = {slot.name: slot for slot in self.layout.slots}
        self.reduced = self.layout.empty()
        self.shared = zeros(self.layout.size // 2 + LINE)
        """Memory in which peers read this rank's part of `reduced`."""
        self._differentiated = [*self.weights, *self._require_frozen_gradients(placement, own.trained)]
        self._graphs = self._make_graphs()
        """The gradient graph and weights of each virtual stage."""
        self.layouts = self._layouts()
        """The flat buffer layout of each virtual stage."""
        self._evaluations = tuple(graph.set_train(False) for graph in self._evaluation_graphs())
        self.given: Sequence[Array] = ()
        """The most recent batch, kept for error messages."""
        self.transfer = create_transfer(dict(self._state_parameters()), [cell.key for cell in self.dropouts])
        self.views = self.transfer.views
        declared = {item.parameter.name for item in self.buffers}
        constants = {item.name: name for name, item in self._state_parameters() if name not in declared}
        self._guard = SideEffectGuard(constants, self.transfer, self._parts)
        self._gradients = self.transfer.inputs([self.slots[item.name].view(self.reduced) for item in own.updated])

    def _keep(self, program: Program) -> Program:
        """Return the part of the program that this rank computes. Without pipelining, that is all of it."""
        return program

    def _networks(self) -> Sequence[nn.Cell]:
        """Return the cells that graphs run."""
        return (self.program.network,)

    def _is_partitioned(self) -> bool:
        """Whether other ranks may hold cells of this network."""
        return any(
            isinstance(cell, TENSOR_PARALLEL_CELLS) for part in self._parts for _, cell in part.cells_and_names()
        )

    def _require_frozen_gradients(self, placement: Placement, trained: frozenset[str]) -> list[Parameter]:
        """Mark and return the frozen parameters whose gradients are computed and then discarded.

        Otherwise the compiler would prune, on a rank with frozen partitions, all-reduces that its peers wait in.
        """
        names = placement.network.find_unevenly_frozen(trained) if placement.mesh.layout.tensor > 1 else set()
        names -= {item.parameter.name for item in self.buffers}
        found = [item for name, item in self._own_parameters() if name in names and item.is_floating_point()]
        for item in found:
            item.requires_grad = True
        return found

    def _make_graphs(self) -> tuple[tuple[nn.Cell, Sequence[Parameter]], ...]:
        weights = self._differentiated
        return ((Gradient(self.program, weights, self.scale, self.scaler).set_train(), weights),)

    def _layouts(self) -> tuple[FlatLayout, ...]:
        return (self.layout,)

    def _evaluation_graphs(self) -> Iterator[nn.Cell]:
        yield Evaluate(self.program)

    @property
    def loss_scale(self) -> float:
        """The total factor by which the loss and gradients are scaled."""
        return self.scale if self.scaler is None else self.scale * float(self.views[LOSS_SCALE_KEY][0])

    def may_overflow(self) -> bool:
        """Return whether a non-finite loss can still be handled by lowering the loss scale."""
        return self.scaler is not None and self.scaler.follows and self.views[LOSS_SCALE_KEY][0] > MIN_SCALE

    def metrics(self) -> dict[str, float]:
        """Return the built-in metrics."""
        return {} if self.scaler is None else {"loss_scale": float(self.views[LOSS_SCALE_KEY][0])}

    def follow(self, *, overflows: bool) -> None:
        """Update the dynamic loss scale."""
        if self.scaler is not None and self.scaler.follows:
            scale, calm = self.views[LOSS_SCALE_KEY]
            self.views[LOSS_SCALE_KEY][:] = update_loss_scale(float(scale), int(calm), overflows=overflows)

    def flat(self) -> Floats:
        """Allocate a zeroed flat gradient buffer."""
        return self.layout.empty(self._zeros)

    def weight_names(self) -> tuple[str, ...]:
        """Return the names of the parameters of the network and its loss, dropout keys left out."""
        return tuple(sorted(name for name, _ in self._own_parameters()))

    def reseed(self, seed: int, step: int, shard: int) -> None:
        """Derive the RNG keys of the next graph run from (seed, step, micro-batch)."""
        self.transfer.draw(keys(seed, step, shard, self.dropouts))

    def gradient(self, arrays: Sequence[Array], run: int = -1) -> MicroBatchOutput:
        """Run the forward and backward passes on one micro-batch."""
        graph, weights = self._graphs[run]
        outputs = self._run(graph, arrays)
        (loss, weight), gradients, *rest = outputs
        named = zip((item.name for item in weights), gradients, strict=True)
        views = {name: self.transfer.output(part) for name, part in named if name in self.slots}
        total = float(loss.asnumpy()) / self.loss_scale
        return MicroBatchOutput(total, float(weight.asnumpy()), views, outputs, rest[0] if rest else (), run)

    def apply(self) -> None:
        """Apply the gradients in `reduced`."""
        if self._apply is not None:
            self.transfer.run(self._apply, self._gradients).asnumpy()

    def evaluate(self, arrays: Sequence[Array]) -> tuple[float, ...]:
        """Return the user's sums over one evaluation batch."""
        sums = self._run_evaluation(arrays)
        return tuple(float(part.asnumpy()) for part in (sums if isinstance(sums, tuple) else (sums,)))

    def check_shared_generators(self) -> None:
        """Raise ProgramError if a partitioned network calls random functions, whose results depend on the layout."""
        if self._is_partitioned():
            for graph, _ in self._graphs:
                graph_checks.refuse_shared(
                    graph.get_func_graph_proto(), {cell.key.name for cell in self.shared_generators}
                )

    def refuse_hidden(self) -> None:
        """Raise ProgramError if a compiled graph uses stateful random operators or parameters outside the state."""
        known = {item.name for _, item in self._state_parameters()} | {cell.key.name for cell in self.dropouts}
        graphs = [(Reason.of("who_both"), graph) for graph, _ in self._graphs]
        if self._apply is not None:
            graphs.append((Reason.of("who_update"), self._apply))
        if self.program.evaluate is not None:
            graphs += [(Reason.of("who_evaluation"), graph) for graph in self._evaluations]
        for what, cell in graphs:
            proto = cell.get_func_graph_proto()
            if cell is self._apply:  # the guard has checked the other graphs
                graph_checks.refuse_random(what, proto + graph_checks.serialize_subgraphs(cell, proto))
            scratch = self._scratch if cell is self._apply else ()
            graph_checks.refuse_hidden(what, proto, known | {item.name for item in scratch})

    def _run(self, graph: nn.Cell, arrays: Sequence[Array]) -> Any:
        self.given = arrays
        batch = [Tensor.from_numpy(array) for array in arrays]
        if graph.get_inputs() is None and (inputs := get_dynamic_inputs(self.program.network, batch)):
            graph.set_inputs(*inputs)
        with self._guard.watch(graph):
            return self.transfer.run(graph, batch)

    def _run_evaluation(self, arrays: Sequence[Array], run: int = -1) -> Any:
        """Run the evaluation's graph, the network in evaluation mode."""
        for modes in self._modes:
            modes.evaluate()
        try:
            return self._run(self._evaluations[run], arrays)
        finally:
            self._train()

    def _train(self) -> None:
        for modes in self._modes:
            modes.train()

    def _own_parameters(self) -> Iterator[tuple[str, Parameter]]:
        """Yield the parameters of the network, and those of its loss that extra_state does not name."""
        seen = {id(cell.key) for cell in self.dropouts}
        extra = {id(item) for item in self.program.extra_state}
        for part in self._parts:
            for parameter in part.get_parameters():
                if id(parameter) not in seen and (part is self.program.network or id(parameter) not in extra):
                    seen.add(id(parameter))
                    yield parameter.name, parameter

    def _state_parameters(self) -> Iterator[tuple[str, Parameter]]:
        seen = {id(cell.key) for cell in self.dropouts} | {id(item) for item in self._scratch}
        groups = (("", [item for _, item in self._own_parameters()]), ("extra/", self.program.extra_state),
                  ("optimizer/", self.optimizer.get_parameters()),
                  ("precision/", [] if self.scaler is None else [self.scaler.state]))  # fmt: skip
        for prefix, parameters in groups:
            for parameter in parameters:
                if id(parameter) not in seen:
                    seen.add(id(parameter))
                    yield prefix + parameter.name, parameter


def versions() -> dict[str, str]:
    """Return the library versions that affect bitwise results."""
    return {"mindspore": ms.__version__, "numpy": np.__version__}
