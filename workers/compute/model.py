"""How does a Program become compiled graphs?

One graph gives a shard's (loss sum, weight, gradients), another applies reduced gradients, a third evaluates. It must
not know the order of shards, ranks or steps.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn
from numpy.typing import NDArray

from workers.compute import hidden
from workers.compute.barriers import insert_barriers
from workers.compute.dropout import Hashing, keys
from workers.compute.graphs import Evaluate, Gradient, open_inputs
from workers.compute.modes import chosen
from workers.compute.notes import notes_of
from workers.compute.optimizers.sharding import Placement, shard_optimizer
from workers.compute.optimizers.unsharded import UnshardedNetwork
from workers.compute.parameters import buffers, parts
from workers.compute.precision import lower
from workers.compute.road import road_between
from workers.compute.scaling import MOVING, LossScale
from workers.compute.side_effects import SideEffectGuard
from workers.compute.sliced_layers import ByOutputs, Total
from workers.compute.sums import Sum
from workers.compute.swapping import FUNCTIONS, swap
from workers.numerics.flat_buffer import LINE, FlatLayout, Floats, Kind, aligned_zeros, lay_out
from workers.numerics.loss_scale import LEAST, first, follow
from workers.program import Program
from workers.protocol import Layout, Precision

Array = NDArray[Any]
SPREAD = Sum, ByOutputs, Total
"""Cells of which each rank may hold some parts."""


@dataclass(frozen=True, slots=True)
class ShardOutput:
    """What one shard's graph gave."""

    loss: float
    weight: float
    gradients: Mapping[str, Floats]
    """By the weights' names."""
    holds: Any
    """MindSpore's tensors, which must be kept as long as the gradients are used."""
    of_input: tuple[Tensor, ...] = ()
    """The gradient of the input, where that comes from another stage."""
    run: int = -1
    """Of which of the rank's runs of cells it is; most ranks have one."""


GRADIENTS: Mapping[str, Kind] = {"fp32": "gradient", "bf16": "rounded"}
"""How gradients are reduced, by what was asked for."""


class Model:
    """A built program. It is compiled on first use. `views`: its parameters' values (see Road.views).

    `notes`: what it does otherwise than its author may think. `placement`: by default, a single rank.
    """

    def __init__(
        self,
        program: Program,
        zeros: Callable[[int], Floats] = aligned_zeros,
        placement: Placement | None = None,
        precision: Precision | None = None,
    ) -> None:
        self._zeros = zeros
        placement = placement or Placement(UnshardedNetwork(program), Layout())
        self._parts = parts(program)
        self._modes = [chosen(part) for part in self._parts]
        self.dropouts: tuple[Hashing, ...] = swap(self._parts)
        self.shared_draws = self.dropouts[-FUNCTIONS:]
        """Those that stand for functions, as ops.dropout, wherever these are called."""
        self.program = program
        all_stages = [item for _, item in self._own_parameters()]
        program = self.program = self._keep(program)
        precision = precision or Precision()
        for network in self._networks():
            insert_barriers(network)
            lower(network, precision)
        asked = first(precision.loss_scale, precision.compute)
        self.moving = None if asked == 1.0 else LossScale(asked)
        """What the loss is multiplied by, besides `scale`; the optimizer does not know it."""
        self._train()
        self.buffers = tuple(buffers(self._parts, program))
        own = shard_optimizer(program, placement, [item for _, item in self._own_parameters()], all_stages)
        self.optimizer, self.weights, self.dealt, self.scale = own.optimizer, own.weights, own.shares, own.scale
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
        """The graph of each run, with its weights."""
        self.layouts = self._layouts()
        """Where the reduced values of each of this rank's runs of cells are among themselves."""
        self._evaluations = tuple(graph.set_train(False) for graph in self._evaluation_graphs())
        self.given: Sequence[Array] = ()
        """The batch that a graph was given last, to explain an error."""
        self.road = road_between(dict(self._state_parameters()), [cell.key for cell in self.dropouts])
        self.views = self.road.views
        declared = {item.parameter.name for item in self.buffers}
        constants = {item.name: name for name, item in self._state_parameters() if name not in declared}
        self._guard = SideEffectGuard(constants, self.road, self._parts)
        self._gradients = self.road.inputs([self.slots[item.name].view(self.reduced) for item in own.updated])

    def _keep(self, program: Program) -> Program:
        """Return the program as far as this rank computes it: here all of it."""
        return program

    def _networks(self) -> Sequence[nn.Cell]:
        """Return the cells that graphs run."""
        return (self.program.network,)

    def _is_spread(self) -> bool:
        """Whether other ranks may hold cells of this network."""
        return any(isinstance(cell, SPREAD) for part in self._parts for _, cell in part.cells_and_names())

    def _require_frozen_gradients(self, placement: Placement, trained: frozenset[str]) -> list[Parameter]:
        """Mark and return the frozen parameters whose gradients are computed and then discarded.

        Otherwise the compiler would prune, on a rank with frozen partitions, all-reduces that its peers wait in.
        """
        names = placement.network.find_unevenly_frozen(trained) if placement.layout.tensor > 1 else set()
        names -= {item.parameter.name for item in self.buffers}
        found = [item for name, item in self._own_parameters() if name in names and item.is_floating_point()]
        for item in found:
            item.requires_grad = True
        return found

    def _make_graphs(self) -> tuple[tuple[nn.Cell, Sequence[Parameter]], ...]:
        weights = self._differentiated
        return ((Gradient(self.program, weights, self.scale, self.moving).set_train(), weights),)

    def _layouts(self) -> tuple[FlatLayout, ...]:
        return (self.layout,)

    def _evaluation_graphs(self) -> Iterator[nn.Cell]:
        yield Evaluate(self.program)

    @property
    def loss_scale(self) -> float:
        """By how much the loss of a shard and its gradients are too large."""
        return self.scale if self.moving is None else self.scale * float(self.views[MOVING][0])

    def may_overflow(self) -> bool:
        """Say whether a loss that is not finite only makes its scale smaller."""
        return self.moving is not None and self.moving.follows and self.views[MOVING][0] > LEAST

    def metrics(self) -> dict[str, float]:
        """Return what curves show besides the program's own metrics."""
        return {} if self.moving is None else {"loss_scale": float(self.views[MOVING][0])}

    def follow(self, *, overflows: bool) -> None:
        """Choose the loss's scale for the next step."""
        if self.moving is not None and self.moving.follows:
            scale, calm = self.views[MOVING]
            self.views[MOVING][:] = follow(float(scale), int(calm), overflows=overflows)

    def flat(self) -> Floats:
        """Return a new zeroed vector for the values that a step reduces."""
        return self.layout.empty(self._zeros)

    def weight_names(self) -> tuple[str, ...]:
        """Return the names of the parameters of the network and its loss, dropout keys left out."""
        return tuple(sorted(name for name, _ in self._own_parameters()))

    def draw_anew(self, seed: int, step: int, shard: int) -> None:
        """Make all random numbers of the next graph a function of these three numbers."""
        self.road.draw(keys(seed, step, shard, self.dropouts))

    def gradient(self, arrays: Sequence[Array], run: int = -1) -> ShardOutput:
        """Run the shard's graph on one batch."""
        graph, weights = self._graphs[run]
        outputs = self._run(graph, arrays)
        (loss, weight), gradients, *rest = outputs
        named = zip((item.name for item in weights), gradients, strict=True)
        views = {name: self.road.output(part) for name, part in named if name in self.slots}
        total = float(loss.asnumpy()) / self.loss_scale
        return ShardOutput(total, float(weight.asnumpy()), views, outputs, rest[0] if rest else (), run)

    def apply(self) -> None:
        """Apply the gradients in `reduced`."""
        if self._apply is not None:
            self.road.run(self._apply, self._gradients).asnumpy()

    def evaluate(self, arrays: Sequence[Array]) -> tuple[float, ...]:
        """Return the user's sums over one evaluation batch."""
        sums = self._run_evaluation(arrays)
        return tuple(float(part.asnumpy()) for part in (sums if isinstance(sums, tuple) else (sums,)))

    def refuse_shared_draws(self) -> None:
        """Raise ProgramError if a partitioned network calls random functions, whose results depend on the layout."""
        if self._is_spread():
            for graph, _ in self._graphs:
                hidden.refuse_shared(graph.get_func_graph_proto(), {cell.key.name for cell in self.shared_draws})

    def refuse_hidden(self) -> None:
        """ProgramError for random operators, and for parameters that no state holds, in any of the compiled graphs."""
        known = {item.name for _, item in self._state_parameters()} | {cell.key.name for cell in self.dropouts}
        graphs = [("the network or its loss", graph) for graph, _ in self._graphs]
        if self._apply is not None:
            graphs.append(("on_gradients or the optimizer", self._apply))
        if self.program.evaluate is not None:
            graphs += [("the evaluation", graph) for graph in self._evaluations]
        for what, cell in graphs:
            proto = cell.get_func_graph_proto()
            if cell is self._apply:  # the guard has checked the other graphs
                hidden.refuse_random(what, proto + hidden.serialize_subgraphs(cell, proto))
            scratch = self._scratch if cell is self._apply else ()
            hidden.refuse_hidden(what, proto, known | {item.name for item in scratch})

    def _run(self, graph: nn.Cell, arrays: Sequence[Array]) -> Any:
        self.given = arrays
        batch = [Tensor.from_numpy(array) for array in arrays]
        if graph.get_inputs() is None and (inputs := open_inputs(self.program.network, batch)):
            graph.set_inputs(*inputs)
        with self._guard.watch(graph):
            return self.road.run(graph, batch)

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
                  ("precision/", [] if self.moving is None else [self.moving.state]))  # fmt: skip
        for prefix, parameters in groups:
            for parameter in parameters:
                if id(parameter) not in seen:
                    seen.add(id(parameter))
                    yield prefix + parameter.name, parameter


def versions() -> dict[str, str]:
    """Return the library versions that the bits depend on."""
    return {"mindspore": ms.__version__, "numpy": np.__version__}
