"""Reverse-mode differentiation across blocks, with a fixed order of gradient additions.

MindSpore's autograd graph is detached at the inputs and outputs of every block. Each segment is differentiated on its
own, in reverse order, and the gradients of a tensor with several uses are added in that order. The segments are the
same in every layout, so the gradients are bitwise identical.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias
from weakref import WeakValueDictionary

import numpy as np
from mindspore import Parameter, Tensor

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.compute.blocks.differentiation import backpropagate, make_input
from workers.compute.cells.parameters import needs_gradient
from workers.compute.device.arrays import (
    DeviceArray,
    Value,
    is_floating,
    may_share_memory,
    to_device,
    view_tensor,
)
from workers.compute.internals import autograd
from workers.numerics.placement import OutputId, Partition


class Variable:
    """A tensor at a cut, and the sum of its gradients so far."""

    def __init__(self, array: Value, requires_grad: bool) -> None:
        self.array = to_device(array)
        self.requires_grad = requires_grad and (is_floating(array.dtype) or array.dtype.kind == "c")
        self.gradient: Value | None = None
        self.is_compressed = False
        """Whether the value and the gradient are rounded to float16."""
        self.origin: OutputId | None = None
        self.leaf: Tensor = None
        self.node: object = None
        self.exposed_node: tuple[int, object] = -1, None
        """The result of `get_node` for the tensor that user code got."""

    def make_leaf(self) -> Tensor:
        """Return a new tensor that aliases the value."""
        return make_input(self.array, self.requires_grad)

    def compress(self) -> None:
        """Round a float32 value, and its gradient from now on, so that both can be sent in float16."""
        if self.array.dtype == np.float32:
            self.array = _round_to_half(self.array)
            self.is_compressed = True

    def add_gradient(self, gradient: Value | None) -> None:
        """Add the next gradient."""
        if gradient is not None and self.requires_grad:
            total = add(self.gradient, to_device(gradient).astype(self.array.dtype, copy=False))
            self.gradient = _round_to_half(total) if self.is_compressed else total

    def keep_alive(self) -> None:
        """Do nothing. As a segment, this keeps the variable until the tape is rewound to the place of its use."""

    def take_gradient(self) -> Value | None:
        """Return and forget the gradient."""
        gradient = self.gradient
        self.gradient = None
        return gradient


Source: TypeAlias = Variable | Parameter


@dataclass(slots=True)
class CallRecord:
    """The segments of one call of a block, and what they read."""

    block: str
    segments: list[Callable[[], None]] = field(default_factory=list)
    uses: set[tuple[str, Partition | None]] = field(default_factory=set)
    """The parameters, each with the partition in which it was read."""
    sources: set[OutputId] = field(default_factory=set)


class Tape:
    """The records of one micro-batch. With `tracks_all`, it also follows values that need no gradient."""

    def __init__(self, parameters: Mapping[str, Parameter], *, tracks_all: bool = False) -> None:
        self._parameters = parameters
        self._tracks_all = tracks_all
        self.records: list[CallRecord] = []
        self.partition: Partition | None = None
        self.gradients: dict[str, Value] = {}
        """Parameter gradients from the segments that have run."""
        self._leaves = WeakValueDictionary[int, Variable]()
        self._nodes: dict[int, tuple[Parameter, object]] = {}
        self.shared: list[tuple[Tensor, int, Value]] = []
        """The tensors that user code shares with variables, each with its version and the variable's value."""

    def expose(self, variable: Variable) -> Tensor:
        """Return a variable as a tensor for user code."""
        tensor = variable.make_leaf()
        if variable.requires_grad or (self._tracks_all and is_floating(variable.array.dtype)):
            variable.leaf = tensor
            tensor = autograd.Alias.apply(autograd.track(tensor))
            key, variable.node = autograd.get_node(variable.leaf)
            variable.exposed_node = autograd.get_node(tensor)
            self._leaves[key] = variable
        self.records[-1].segments.append(variable.keep_alive)
        self.shared.append((tensor, autograd.get_version(tensor), variable.array))
        return tensor

    def cut(self, tensors: Sequence[Tensor], *, is_shared: bool = True) -> list[Variable]:
        """Return variables for tensors of user code, and record the segment that computed them.

        If `is_shared`, some of its operators may also be part of an earlier segment.
        """
        variables = []
        computed: dict[Variable, Tensor] = {}
        sources: dict[int, Source] = {}
        for tensor in tensors:
            tensor_sources = self._find_sources(tensor)
            requires_grad = autograd.is_recording() and any(map(needs_gradient, tensor_sources))
            variable = Variable(view_tensor(tensor), requires_grad)
            variables.append(variable)
            self.shared.append((tensor, autograd.get_version(tensor), variable.array))
            if variable.requires_grad:
                computed[variable] = autograd.Alias.apply(tensor)  # item assignment may rebind the tensor itself
                sources |= {id(item): item for item in tensor_sources}
        if computed:
            pairs = [(item, item.leaf if isinstance(item, Variable) else item) for item in sources.values()]
            self.record([*computed.values()], [*computed], pairs, keeps_tape=is_shared)
        if len(computed) == 1 and isinstance(source := next(iter(sources.values())), Variable):
            [output] = computed
            segments = self.records[-1].segments
            segments[-1] = partial(_pass_gradient, tensors[variables.index(output)], output, source, segments[-1])
        return variables

    def record(
        self,
        tensors: Sequence[Tensor],
        outputs: Sequence[Variable],
        leaves: Iterable[tuple[Source, Tensor]],
        bind: Callable[[], AbstractContextManager[None]] = nullcontext,
        *,
        keeps_tape: bool = False,
    ) -> None:
        """Record a segment of MindSpore's tape. `bind` gives a compiled block its weights.

        Unless it `keeps_tape`, the backward pass frees each operator's saved tensors once it has used them.
        """
        wanted = [(source, leaf) for source, leaf in leaves if needs_gradient(source)]
        totals = self.gradients

        def differentiate() -> None:
            pairs = zip(tensors, map(Variable.take_gradient, outputs), strict=True)
            seeds = [(tensor, gradient) for tensor, gradient in pairs if gradient is not None]
            if not (seeds and wanted):
                return
            with bind():
                gradients = backpropagate(seeds, [leaf for _, leaf in wanted], keeps_tape=keeps_tape)
            for (source, _), gradient in zip(wanted, gradients, strict=True):
                if isinstance(source, Variable):
                    source.add_gradient(gradient)
                elif gradient is not None:
                    totals[source.name] = _add_weight_gradient(source, totals.get(source.name), gradient)

        self.records[-1].segments.append(differentiate)

    def note_uses(self, names: Iterable[str]) -> None:
        """Note that the present call reads these parameters."""
        self.records[-1].uses.update((name, self.partition) for name in names)

    def rewind(self, begin: int = 0) -> None:
        """Differentiate and free the last record's segments from index `begin` on."""
        segments = self.records[-1].segments
        while len(segments) > begin:
            segments.pop()()

    def refuse_overwrites(self, begin: int = 0) -> None:
        """Raise ProgramError if user code modified a shared tensor in place, and forget those from `begin` on."""
        while len(self.shared) > begin:
            tensor, version, array = self.shared.pop()
            if autograd.get_version(tensor) != version and may_share_memory(tensor, array):
                raise ProgramError(Reason.of("blocks_in_place"))

    def _find_sources(self, tensor: Tensor) -> list[Source]:
        sources: list[Source] = []
        for key, name in autograd.find_leaves(tensor).items():
            if (variable := self._leaves.get(key)) is not None:
                sources.append(variable)
                if variable.origin:
                    self.records[-1].sources.add(variable.origin)
            elif (parameter := self._find_parameter(key)) is not None:
                sources.append(parameter)
                self.note_uses([parameter.name])
            else:
                raise ProgramError(Reason.of(Code.BLOCKS_UNKNOWN_SOURCE, block=self.records[-1].block, name=name))
        return sources

    def _find_parameter(self, key: int) -> Parameter | None:
        if key not in self._nodes:
            nodes = ((autograd.get_node(item), item) for item in self._parameters.values())
            self._nodes |= {number: (item, node) for (number, node), item in nodes}
        return self._nodes[key][0] if key in self._nodes else None


def _pass_gradient(tensor: Tensor, output: Variable, source: Variable, differentiate: Callable[[], None]) -> None:
    """Skip the autograd engine if user code has only passed a variable on, as from one layer to the next."""
    is_identity = autograd.get_node(tensor)[0] == source.exposed_node[0] and not tensor.hooks()
    if is_identity:
        source.add_gradient(output.take_gradient())
    else:
        differentiate()


def _add_weight_gradient(weight: Parameter, total: Value | None, gradient: Value) -> Value:
    """Add a segment's gradient. Those of a cast copy (cast_copies.py) are added in float32, like its weight's own."""
    if total is not None and getattr(weight, "muster_is_cast", False):
        return add(total.astype(np.float32, copy=False), gradient.astype(np.float32, copy=False))
    return add(total, gradient)


def add(total: Value | None, gradient: Value) -> Value:
    """Return the sum, without changing the operands, which other variables may share."""
    if total is None:
        return gradient
    return total + gradient if isinstance(total, DeviceArray) else np.asarray(total + gradient)


def _round_to_half(array: Value) -> Value:
    with np.errstate(over="ignore"):  # loss scaling handles the infinities
        return array.astype(np.float16).astype(np.float32)
