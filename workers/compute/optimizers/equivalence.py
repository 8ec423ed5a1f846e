"""Equivalence check of a rank's optimizer against the unsharded optimizer.

If every tensor that the rank holds has the same initial value and the same update expression in both, then by
induction it has the same value after every step.

A list of safe classes would miss users' classes, and options such as `clip=True`. A trial step would miss clipping that
triggers later. Searching the rank's own graph for reductions would miss shapes and counts, which compile to constants.
Replicating a coupled optimizer would lose the memory savings for which the layout was chosen.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

import numpy as np
from mindspore import Parameter, nn

from workers.common.messages.reason import Reason
from workers.compute.device.arrays import wrap_array
from workers.compute.internals.compiler import compile_for_export, export_mindir
from workers.compute.optimizers.dataflow import trace_update
from workers.compute.optimizers.deferred import start_equal
from workers.compute.optimizers.expressions import Expression, Shape, digest_of, find_variables
from workers.compute.optimizers.mindir import UntraceableGraph
from workers.compute.tensor_parallel.sliced_layers import get_slice_info
from workers.numerics.slices import SliceInfo


@dataclass(frozen=True, slots=True)
class UnshardedTensor:
    """The tensor of the unsharded optimizer that a local tensor corresponds to."""

    name: str
    slices: frozenset[str] = frozenset()
    """The name of the weight slice that the local tensor belongs to, if any."""
    position: SliceInfo | None = None

    def make_leaf(self, kind: str, shape: Shape = None) -> Expression:
        """Return the expression for the tensor's "value" before the update, or for its "gradient"."""
        return Expression(digest_of(kind, self.name), shape, variable=self.name, slices=self.slices)


@dataclass(frozen=True, slots=True)
class Difference:
    """A tensor that a rank's optimizer computes differently."""

    name: str
    needs_whole_tensor: bool = False


def compile_update(graph: nn.Cell, optimizer: nn.Optimizer, *, is_runnable: bool) -> bytes:
    """Compile an update graph and return its MindIR, without parameter values.

    A runnable graph is cached for training. Otherwise only the compiler's front end runs, which allocates no state.
    """
    zeros = np.zeros(max((item.size for item in optimizer.parameters), default=0), np.float32)
    gradients = [wrap_array(zeros[: item.size].reshape(item.shape)) for item in optimizer.parameters]
    if is_runnable:
        graph.compile(*gradients)
    else:
        compile_for_export(graph, gradients)
    if (mindir := export_mindir(graph)) is None:
        raise UntraceableGraph(Reason.of("heard_optimizer_python"))
    return mindir


class Reference:
    """The data flow of the unsharded optimizer. `network`: the names of all parameters of the network."""

    def __init__(self, optimizer: nn.Optimizer, mindir: bytes, network: Collection[str]) -> None:
        self._state = {item.name: item for item in optimizer.get_parameters()}
        self._network = network
        self._updates = _trace(optimizer, mindir, {})

    def find_differences(
        self, optimizer: nn.Cell, mindir: bytes | None, held: Mapping[str, Parameter]
    ) -> Iterator[Difference]:
        """Yield the tensors that a rank's optimizer would compute differently.

        `held`: the parameters outside the optimizer's state that the rank must keep up to date.
        """
        state = {item.name: item for item in optimizer.get_parameters() if item.name not in held}
        slices = {name: info for name, item in held.items() if (info := get_slice_info(item))}
        origins = {name: self._find_origin(name, slices) for name in (*held, *state)}
        updates = {} if mindir is None else _trace(optimizer, mindir, origins)
        for name in {**origins, **updates}:
            origin = origins.get(name, UnshardedTensor(name))
            unchanged = origin.make_leaf("value")
            actual = updates.get(name, unchanged)
            expected = self._updates.get(origin.name, unchanged)
            is_remote = name in self._network and name not in held
            reads_other_slices = not actual.slices.issubset(origin.slices)
            if is_remote or reads_other_slices or actual.digest != expected.digest:
                yield Difference(origin.name, actual.mixes_slice)
        for name, item in state.items():
            if not self._starts_equal(item, origins[name]):
                yield Difference(origins[name].name)

    def find_dependencies(self, name: str) -> Iterator[str]:
        """Yield the other network parameters that a tensor's update reads, in this step or through earlier ones."""
        pending = [name]
        seen = {name}
        while pending:
            update = self._updates.get(pending.pop())
            if update is None:
                continue
            for variable in find_variables(update):
                if variable not in seen:
                    seen.add(variable)
                    pending.append(variable)
                    if variable in self._network:
                        yield variable

    def _find_origin(self, name: str, slices: Mapping[str, SliceInfo]) -> UnshardedTensor:
        """Find the slice whose name a tensor's name contains: `moment1.fc.weight.8` belongs to `moment1.fc.weight`."""
        for offset in re.finditer(r"\.\d+", name):
            whole = name[: offset.start()] + name[offset.end() :]
            if whole in self._state or whole in self._network:
                for begin in range(offset.start()):
                    candidate = name[begin : offset.end()]
                    if candidate in slices:
                        return UnshardedTensor(whole, frozenset({candidate}), slices[candidate])
        return UnshardedTensor(name)

    def _starts_equal(self, local: Parameter, origin: UnshardedTensor) -> bool:
        if origin.name not in self._state:
            return False
        if hasattr(local, "initial_value"):
            return start_equal(local, self._state[origin.name])
        actual = local.asnumpy()
        expected = self._state[origin.name].asnumpy()
        position = origin.position
        if position is not None and expected.shape == position.shape and actual.ndim == expected.ndim:
            span = slice(position.offset, position.offset + actual.shape[position.axis])
            expected = expected[(slice(None),) * position.axis + (span,)]
        return np.array_equal(actual, expected) or np.array_equal(actual, expected, equal_nan=True)


def _trace(optimizer: nn.Optimizer, mindir: bytes, origins: Mapping[str, UnshardedTensor]) -> dict[str, Expression]:
    def make_leaf(name: str, shape: Shape, kind: str = "value") -> Expression:
        return origins.get(name, UnshardedTensor(name)).make_leaf(kind, shape)

    gradients = [make_leaf(item.name, tuple(item.shape), "gradient") for item in optimizer.parameters]
    return trace_update(mindir, gradients, make_leaf)
