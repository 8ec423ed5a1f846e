"""The user's optimizer in plain MindSpore, and the comparison of its updates with the job's.

Both get the job's reduced gradients, because Adam would turn the rounding error of a tiny gradient into a full step.
The reference's optimizer keeps its own state over consecutive updates, so they also compare state and learning rates.
Adam's update hardly depends on the scale of the gradients, so the clipped gradients are compared too.
"""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal
from unittest.mock import patch

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn
from mindspore.common.sparse_tensor import RowTensorInner
from mindspore.nn.learning_rate_schedule import LearningRateSchedule

from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.compute.device.runtime import is_graph_mode, set_graph_mode
from workers.conformance.recordings import (
    OptimizerUpdate,
    Piece,
    RankRecording,
    ReferenceRequest,
    Unchecked,
    get_layout,
    sketch,
)
from workers.conformance.reference.findings import (
    FP32,
    PERTURBATIONS,
    SPREAD_FACTOR,
    Change,
    Finding,
    describe_tensor,
    norm,
    perturb,
    select_tolerance,
)
from workers.conformance.reference.network import Compiled
from workers.conformance.reference.passes import JobPass, ReferenceRunner, cut_piece
from workers.numerics.state import Array

Semantics = Literal["pynative", "in_place", "graph"]
"""`in_place` is PyNative mode in which `x -= y` writes to `x`, as documented for blocks and eager mode."""
IN_PLACE = "__iadd__", "__isub__", "__imul__", "__itruediv__", "add_", "sub_", "mul_", "div_", "exp_"
ROUNDING_STEPS = 4
"""How many units in the last place an update may round a weight differently."""
MIN_GRADIENT_NORM = 1e-30
"""Smaller differences do not count, because a device may flush subnormal numbers to zero."""


@dataclass(frozen=True, slots=True)
class WeightChange:
    """How an update changed a piece of a weight."""

    step: int
    parameter: int
    job: Array
    plain: Array
    rounding: float
    """The norm of the rounding errors of the new values."""


class UpdateComparison:
    """The job's first updates, and the same in plain MindSpore. `first` is the pass on whose weights they begin."""

    def __init__(
        self, runner: ReferenceRunner, first: JobPass, parts: Sequence[RankRecording], request: ReferenceRequest
    ) -> None:
        self._runner = runner
        self._network = runner.network
        self._first = first
        self._parts = parts
        self._request = request
        self._updates = list(zip(*(part.updates for part in parts), strict=False))
        self._tolerance = select_tolerance(request.work, is_half=self._network.is_half)
        self._trials = 0
        self._is_sampled = any(update.is_sampled for part in parts for update in part.updates)

    def compare(self) -> Finding:
        """Compare in the semantics of the job's execution mode. Raises Unchecked."""
        if skip_reason := next((part.update_skip_reason for part in self._parts if part.update_skip_reason), None):
            raise Unchecked(Reason(*skip_reason))
        if not self._updates:
            raise Unchecked(Reason.of("conformance_no_update"))
        agreement = self._hold_weights()
        for updates in self._updates:
            if difference := self._compare_clipping(updates):
                return Finding(difference)
        is_graph = self._request.work.execution == "graph"
        if self._request.method == "graph" or self._has_lazy_rows():
            return Finding(self._find_difference("graph"), agreement)
        try:
            difference = self._find_difference("pynative")
        except (RuntimeError, TypeError):  # some optimizers run only when compiled
            if not is_graph:
                raise
            return Finding(self._find_difference("graph"), agreement)
        if difference is None or self._find_difference("in_place") is None:
            return Finding(note=agreement)
        if not is_graph:
            return Finding(difference)
        return self._compare_compiled(difference)

    def _hold_weights(self) -> Reason:
        """Free the weights that the updates do not need, and return the note for the case that these agree."""
        network = self._network
        recorded = {piece.parameter for update in self._updates[0] for piece in update.gradients}
        if self._is_sampled or self._request.method == "blocks":
            self._runner.hold(recorded)
            network.shrink_other_weights()
        if not self._is_sampled:
            return Reason.of("conformance_updates_agree", count=len(self._updates))
        if not recorded:
            raise Unchecked(Reason.of("conformance_update_too_large"))
        weights = {"weights": len(recorded), "total": len(network.trainable)}
        return Reason.of("conformance_sampled_updates_agree", count=len(self._updates), **weights)

    def _compare_compiled(self, from_python: Reason) -> Finding:
        """Compare updates that differ from PyNative mode with graph mode, which decides only if the user chose it."""
        if difference := self._find_difference("graph"):
            return Finding(difference)
        if self._request.work.is_execution_default:
            layout = get_layout(self._request.recording)
            return Finding(Reason.of(Code.CONFORMANCE_DEFAULT_GRAPH, layout=layout, difference=from_python))
        return Finding(note=Reason.of(Code.CONFORMANCE_UPDATE_MODES_DIFFER, difference=from_python))

    def _compare_clipping(self, updates: Sequence[OptimizerUpdate]) -> Reason | None:
        """Compare the optimizer's inputs. Both sides scale the same float32 gradients, whatever the job's precision."""
        network = self._network
        trained = {piece.parameter for update in updates for piece in update.gradients}
        reduced = self._read_gradients(updates, [network.parameters[index] for index in trained], None)
        clipped = dict(zip(reduced, _clip(list(reduced.values()), network.program.clip_norm, updates), strict=True))
        floor = max(FP32.floor * max(map(norm, clipped.values()), default=0.0), MIN_GRADIENT_NORM)
        for piece, values in (item for update in updates for item in update.clipped):
            job = np.frombuffer(values, np.float32)
            plain = sketch(cut_piece(clipped[piece.parameter], piece))
            if norm(job - plain) > FP32.tensor * norm(plain) + floor:
                what = Reason.of("conformance_clipped", name=network.names[piece.parameter], step=updates[0].step + 1)
                return describe_tensor(what, job, plain)
        return None

    def _has_lazy_rows(self) -> bool:
        """Return whether the update needs sparse gradients, which only graph mode has."""
        tables = self._network.sparse_tables
        return bool(tables and tables & _list_lazy_weights(self._network.create_optimizer()))

    def _find_difference(self, semantics: Semantics) -> Reason | None:
        changes = self._run(semantics)
        allowed = [self._tolerance.tensor * norm(item.plain) + item.rounding for item in changes]
        if _find_excess(changes, allowed) is None:
            return None
        if self._network.draws.has_unrecorded_draws():
            raise Unchecked(Reason.of("conformance_random"))
        for seed, sign in PERTURBATIONS:
            trial = self._run(semantics, partial(perturb, seed, sign * self._tolerance.perturbation))
            spread = (norm(one.plain - other.plain) for one, other in zip(trial, changes, strict=True))
            allowed = [limit + SPREAD_FACTOR / 2 * each for limit, each in zip(allowed, spread, strict=True)]
        found = _find_excess(changes, allowed)
        if found is None:
            return None
        what = Reason.of(Code.CONFORMANCE_UPDATE, name=self._network.names[found.parameter], step=found.step + 1)
        return describe_tensor(what, found.job, found.plain)

    def _run(self, semantics: Semantics, change: Change | None = None) -> list[WeightChange]:
        """Apply all updates with a new optimizer, after an optional change of weights and gradients."""
        network = self._network
        self._runner.load_weights(self._first, change)
        self._runner.forget_weights()
        self._trials += 1
        ms.set_seed(self._trials)  # a random initial state then counts as spread
        changes: list[WeightChange] = []
        with _selecting_mode(is_graph=semantics == "graph"):
            optimizer = network.program.optimizer(list(network.trainable)).set_train()
            self._load_state(optimizer)
            network.draws.begin((), ())
            apply = PlainUpdate(network.program.on_gradients, optimizer, semantics, network.sparse_tables)
            for updates in self._updates:
                gradients = self._read_gradients(updates, optimizer.parameters, change)
                before = {index: network.get_values(index).astype(np.float32) for index in gradients}
                apply(_clip(list(gradients.values()), network.program.clip_norm, updates))
                changes += self._list_changes(updates, before)
        return changes

    def _load_state(self, optimizer: nn.Optimizer) -> None:
        """Give the optimizer the job's state, unless the recording began with the job."""
        if self._first.step == 0:
            return
        stored = {name: (part, x) for part, each in enumerate(self._parts) for name, x in each.optimizer_state.items()}
        known = {id(item) for item in self._network.parameters}
        state = [item for item in optimizer.get_parameters() if id(item) not in known]
        # MindSpore numbers unnamed parameters with a process-wide counter.
        is_named = len({item.name for item in state if "#" not in item.name}) == len(state)
        if not is_named or any(x.name not in stored or stored[x.name][1].shape != x.shape for x in state):
            raise Unchecked(Reason.of("conformance_partial_state"))
        for item in state:
            part, tensor = stored[item.name]
            values = item.asnumpy().copy()
            self._runner.read_into(values, part, tensor.start)
            item.set_data(Tensor(values))

    def _read_gradients(
        self, updates: Sequence[OptimizerUpdate], weights: Sequence[Parameter], change: Change | None
    ) -> dict[int, Array]:
        """Return the whole gradients in the optimizer's order, by parameter index."""
        indices = {id(item): index for index, item in enumerate(self._network.parameters)}
        gradients = {indices[id(item)]: np.zeros(item.shape, np.float32) for item in weights}
        pieces = [(part, piece) for part, update in enumerate(updates) for piece in update.gradients]
        recorded = {piece.parameter for _, piece in pieces}
        if others := recorded - gradients.keys() if self._is_sampled else recorded ^ gradients.keys():
            raise Unchecked(Reason.of("conformance_other_trained", name=self._network.names[min(others)]))
        for part, piece in pieces:
            self._runner.read_into(cut_piece(gradients[piece.parameter], piece), part, piece.start or 0)
        if not all(np.isfinite(array).all() for array in gradients.values()):
            raise Unchecked(Reason.of("conformance_gradient_not_finite"))
        if change is not None:
            for index, array in gradients.items():
                change(index + len(indices), array)
        return gradients

    def _list_changes(self, updates: Sequence[OptimizerUpdate], before: Mapping[int, Array]) -> Iterator[WeightChange]:
        for piece, values in (item for update in updates for item in update.changes):
            yield self._measure_change(updates[0].step, piece, np.frombuffer(values, np.float32), before)

    def _measure_change(self, step: int, piece: Piece, job: Array, before: Mapping[int, Array]) -> WeightChange:
        after = cut_piece(self._network.get_values(piece.parameter), piece)
        if after.itemsize in (4, 8):
            precision = 2.0**-23
        elif after.dtype == np.float16:
            precision = 2.0**-10
        else:  # bfloat16
            precision = 2.0**-7
        after = after.astype(np.float32)
        plain = sketch(after - cut_piece(before[piece.parameter], piece))
        return WeightChange(step, piece.parameter, job, plain, ROUNDING_STEPS * precision * norm(after))


class PlainUpdate:
    """Calls `on_gradients` and the optimizer. Sparse gradients have the rows that are not zero."""

    def __init__(
        self, on_gradients: Callable[..., Any] | None, optimizer: nn.Optimizer, semantics: Semantics, sparse: set[int]
    ) -> None:
        self._optimizer = optimizer
        self._semantics = semantics
        lazy = sparse & _list_lazy_weights(optimizer) if semantics == "graph" else set()
        self._sparse = tuple(id(item) in lazy for item in optimizer.parameters)
        function = _create_update_function(on_gradients, optimizer, self._sparse)
        self._function = Compiled(function).set_train() if semantics == "graph" else function

    def __call__(self, gradients: Sequence[Array]) -> None:
        """Apply unscaled gradients."""
        rows = [
            _list_nonzero_rows(x) if is_sparse else None for x, is_sparse in zip(gradients, self._sparse, strict=True)
        ]
        tensors = [Tensor(item) for item in (*gradients, *(item for item in rows if item is not None))]
        with ExitStack() as stack:
            if self._semantics == "in_place":
                stack.enter_context(_writing_in_place(self._optimizer))
            self._function(*tensors)


def _create_update_function(
    on_gradients: Callable[..., Any] | None, optimizer: nn.Optimizer, sparse: Sequence[bool]
) -> Callable[..., Any]:
    """Return a function of the gradients, followed by the row numbers of the sparse ones."""
    count = len(sparse)
    scale = _find_loss_scale(optimizer)
    places = [count + sum(sparse[:index]) if sparse[index] else 0 for index in range(count)]
    is_plain = scale == 1.0 and not any(sparse) and all(item.dtype == ms.float32 for item in optimizer.parameters)
    converters = tuple(
        _create_converter(x.dtype, scale, at) for x, at in zip(optimizer.parameters, places, strict=True)
    )

    def update(*inputs: Tensor) -> Any:
        gradients = inputs[:count]
        if on_gradients is not None:
            gradients = on_gradients(gradients)
        if not is_plain:
            gradients = tuple([converters[index](gradients[index], inputs) for index in range(count)])
        return optimizer(gradients)

    return update


def _create_converter(dtype: Any, scale: float, rows_at: int) -> Callable[..., Any]:
    """Return a function that gives a gradient the scale, type and format that the optimizer expects."""

    def convert(gradient: Tensor, inputs: Sequence[Tensor]) -> Any:
        gradient = (gradient * scale).astype(dtype)
        if rows_at == 0:
            return gradient
        return RowTensorInner(inputs[rows_at], gradient.gather(inputs[rows_at], 0), gradient.shape)

    return convert


def _list_optimizers(optimizer: nn.Optimizer) -> list[nn.Optimizer]:
    return [cell for _, cell in optimizer.cells_and_names() if isinstance(cell, nn.Optimizer)]


def _list_lazy_weights(optimizer: nn.Optimizer) -> set[int]:
    """Return the ids of the weights whose update leaves out the rows that a sparse gradient lacks."""
    lazy_types = nn.LazyAdam, nn.FTRL, nn.ProximalAdagrad
    cells = (x for x in _list_optimizers(optimizer) if isinstance(x, lazy_types) or getattr(x, "use_lazy", False))
    return {id(item) for cell in cells for item in cell.parameters}


def _find_loss_scale(optimizer: nn.Optimizer) -> float:
    """Return the factor by which the optimizer, or those nested in it, divide the gradients."""
    cells = _list_optimizers(optimizer)
    scales = (cell.loss_scale for cell in reversed(cells) if isinstance(cell.loss_scale, float))
    return next((scale for scale in scales if scale != 1.0), 1.0)


def _list_nonzero_rows(gradient: Array) -> Array:
    return np.flatnonzero(gradient.reshape(len(gradient), -1).any(axis=1)).astype(np.int32)


def _clip(gradients: list[Array], limit: float | None, updates: Sequence[OptimizerUpdate]) -> list[Array]:
    """Scale the gradients down to a global norm of `limit`. A sample of them has the job's norm."""
    total = next((update.norm for update in updates if update.norm is not None), None)
    if total is None:
        total = float(np.sqrt(sum(np.square(item, dtype=np.float64).sum() for item in gradients)))
    if limit is None or total <= limit:
        return gradients
    return [np.asarray(item * np.float32(limit / total)) for item in gradients]


def _find_excess(changes: Sequence[WeightChange], allowed: Sequence[float]) -> WeightChange | None:
    """Return the first change that differs. One that is not finite in plain MindSpore has no tolerance."""
    pairs = zip(changes, allowed, strict=True)
    return next((x for x, limit in pairs if np.isfinite(limit) and not norm(x.job - x.plain) <= limit), None)


@contextmanager
def _selecting_mode(*, is_graph: bool) -> Iterator[None]:
    was_graph = is_graph_mode()
    set_graph_mode(is_graph)
    try:
        with patch.dict(os.environ, MS_JIT=str(int(is_graph))):
            yield
    finally:
        set_graph_mode(was_graph)


@contextmanager
def _writing_in_place(optimizer: nn.Optimizer) -> Iterator[None]:
    """Make in-place operators write to their operand, as they do not on CPUs. `rate *= x` only rebinds."""
    settings = [getattr(x, name, ()) for x in _list_optimizers(optimizer) for name in ("learning_rate", "weight_decay")]
    constants = {id(item) for each in settings for item in (each if isinstance(each, tuple | list) else [each])}
    if not any(hasattr(type(each).construct, "__wrapped__") for each in _list_optimizers(optimizer)):  # no @jit
        schedules = (cell for _, cell in optimizer.cells_and_names() if isinstance(cell, LearningRateSchedule))
        constants |= {id(value) for cell in schedules for value in vars(cell).values()}
        constants |= {id(each.global_step) for each in _list_optimizers(optimizer)}

    def write_back(name: str) -> Callable[..., Tensor]:
        method = getattr(Tensor, name)
        spared = constants if name.startswith("__") else ()

        def run(tensor: Tensor, *args: Any, **kwargs: Any) -> Tensor:
            result = method(tensor, *args, **kwargs)
            is_alike = result.shape == tensor.shape and result.is_floating_point() == tensor.is_floating_point()
            if result is tensor or id(tensor) in spared or not is_alike:
                return result
            tensor.copy_(result.to(tensor.dtype))
            return tensor

        return run

    methods: Any = {name: write_back(name) for name in IN_PLACE if hasattr(Tensor, name)}
    with patch.multiple(Tensor, **methods):
        yield
