"""Search for a sharded optimizer: one that updates only a rank's parameters, exactly as the unsharded one does.

Candidates come from restriction.py, and equivalence.py verifies them. If none passes, the layout is refused.
"""

import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial

from mindspore import Parameter, nn

from workers.common.messages.reason import Reason
from workers.compute.cells.graphs import Apply
from workers.compute.device.faults import raise_if_fault
from workers.compute.optimizers import factory
from workers.compute.optimizers.equivalence import Reference, compile_update
from workers.compute.optimizers.mindir import UntraceableGraph
from workers.compute.optimizers.restriction import Restriction, get_user_name
from workers.compute.optimizers.unsharded import UnshardedNetwork
from workers.program import Program

log = logging.getLogger(__name__)


class NoOptimizer(nn.Cell):  # type: ignore[misc]
    """The optimizer of a rank that updates no parameter, such as a frozen pipeline stage."""

    parameters = ()
    learning_rate = ()


@dataclass(frozen=True, slots=True)
class Candidate:
    """An optimizer and its update graph without `on_gradients`."""

    optimizer: nn.Cell
    graph: Apply | None


class OptimizerSearch:
    """Builds the unsharded optimizer of a program, and verified restrictions of it."""

    is_runnable = True
    """Whether the graphs of candidates are compiled for training, or only for analysis."""

    def __init__(self, program: Program, network: UnshardedNetwork) -> None:
        self._program = replace(program, on_gradients=None)
        self._network = network
        self.whole = self._build_whole()
        self.trained = factory.trained(self.whole, network.trainable)
        self.scale = factory.loss_scale(self.whole)

    def restrict(self, updated: Sequence[Parameter], frozen: Sequence[Parameter]) -> Candidate | str:
        """Return the optimizer for `updated`, or the reason why there is none, with the remedy.

        `frozen`: the other parameters of the rank that no other rank updates for it.
        """
        if self._is_unsharded(updated, frozen):
            return Candidate(self.whole, self._make_graph(self.whole))
        reference = self._reference
        if isinstance(reference, str):
            return reference
        held = {item.name: item for item in (*updated, *frozen, *self._program.extra_state)}
        reasons: list[str] = []
        for candidate, mindir in self._compile_candidates(updated):
            difference = next(reference.find_differences(candidate.optimizer, mindir, held), None)
            if difference is None:
                return candidate
            if coupling := _explain_coupling(reference, difference.name, {*map(get_user_name, held.values())}):
                return coupling
            if difference.needs_whole_tensor:
                return Reason.of("heard_optimizer_whole_tensor", name=difference.name)
            is_sliced = difference.name in self._network.parameters and difference.name not in held
            code = "heard_optimizer_whole_tensor" if is_sliced else "heard_optimizer_positional"
            reasons.append(Reason.of(code, name=difference.name))
        if reasons:
            return reasons[0]
        if self.is_runnable:  # raise MindSpore's own error if the optimizer does not compile in any layout
            compile_update(self._make_graph(self.whole), self.whole, is_runnable=True)
        return Reason.of("heard_optimizer_positional", name=get_user_name(updated[0]))

    def find_obstacle(self) -> str:
        """Return why the parameters cannot be assigned to ranks freely, or "" if no reason is found."""
        reference = self._reference
        if isinstance(reference, str):
            return reference
        for item in self.trained:
            if coupling := _explain_coupling(reference, item.name, ()):
                return coupling
        result = self.restrict(self.trained[-1:], ())
        return result if isinstance(result, str) else ""

    def build_candidates(self, updated: Sequence[Parameter]) -> Iterator[nn.Optimizer]:
        """Yield unverified optimizers of `updated`."""
        for build in self._list_builders(updated):
            try:
                optimizer = build()
            except Exception as error:  # user code may raise anything on a subset of the parameters
                raise_if_fault(error)
                log.info("the optimizer does not build on this rank's parameters", exc_info=True)
                continue
            if _are_same(optimizer.parameters, updated):
                yield optimizer

    def _is_unsharded(self, updated: Sequence[Parameter], frozen: Sequence[Parameter]) -> bool:
        held = {get_user_name(item) for item in (*updated, *frozen)}
        return _are_same(updated, self.trained) and self._network.parameters.keys() <= held

    @cached_property
    def _reference(self) -> Reference | str:
        try:
            return Reference(self.whole, self._compile_whole(), self._network.parameters)
        except UntraceableGraph as error:
            return Reason.of("heard_optimizer_untraceable", what=error)

    def _compile_whole(self) -> bytes:
        return self._compile_for_analysis(self.whole)

    def _compile_for_analysis(self, optimizer: nn.Optimizer) -> bytes:
        try:
            return compile_update(self._make_graph(optimizer), optimizer, is_runnable=False)
        except (RuntimeError, TypeError, ValueError) as error:  # an export accepts less syntax than training does
            raise_if_fault(error)
            return compile_update(self._make_graph(optimizer), optimizer, is_runnable=True)

    def _make_graph(self, optimizer: nn.Optimizer) -> Apply:
        graph: Apply = Apply(self._program, optimizer, self.scale).set_train()
        return graph

    def _build_whole(self) -> nn.Optimizer:
        return self._call_factory()

    def _make(self, parameters: Sequence[Parameter]) -> nn.Optimizer:
        return factory.make(self._program.optimizer, parameters)

    def _call_factory(self) -> nn.Optimizer:
        with self._network.restored():
            return self._make(self._network.trainable)

    def _compile_candidates(self, updated: Sequence[Parameter]) -> Iterator[tuple[Candidate, bytes | None]]:
        """Yield the optimizers of `updated` that compile, with their MindIR."""
        if not updated:
            yield Candidate(NoOptimizer(), None), None
            return
        for optimizer in self.build_candidates(updated):
            graph = self._make_graph(optimizer)
            try:
                if self.is_runnable:
                    mindir = compile_update(graph, optimizer, is_runnable=True)
                else:
                    mindir = self._compile_for_analysis(optimizer)
            except Exception as error:  # user code may raise anything on a subset of the parameters
                raise_if_fault(error)
                log.info("the optimizer does not compile on this rank's parameters", exc_info=True)
            else:
                yield Candidate(optimizer, graph), mindir

    def _list_builders(self, updated: Sequence[Parameter]) -> Iterator[Callable[[], nn.Optimizer]]:
        """Yield a builder for each point at which the parameter list can be restricted."""
        restriction = Restriction(self._network.trainable, updated)
        classes = {type(cell) for _, cell in self.whole.cells_and_names() if isinstance(cell, nn.Optimizer)}
        yield restriction.applied_to({nn.Optimizer, *classes})(self._call_factory)
        # For a subclass that forms its groups in its own constructor.
        yield restriction.applied_to({nn.Optimizer})(self._call_factory)
        # For a factory that passes other per-parameter lists, such as a weight decay mask.
        yield restriction.applied_to(())(partial(self._make, updated))


def _are_same(first: Sequence[Parameter], second: Sequence[Parameter]) -> bool:
    return {id(item) for item in first} == {id(item) for item in second}


def _explain_coupling(reference: Reference, name: str, held: Collection[str]) -> str:
    """Return the refusal if a tensor's update reads a parameter that is not in `held`, otherwise an empty string."""
    other = next((each for each in reference.find_dependencies(name) if each not in held), None)
    return "" if other is None else Reason.of("heard_optimizer_coupled", name=name, other=other)
