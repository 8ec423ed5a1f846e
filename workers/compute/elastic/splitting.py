"""Division of a script's training cell into the network, the optimizer and the buffers of a program."""

import inspect
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from types import FunctionType
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, amp, nn, ops

from workers.common.errors import ProgramError, WorkerError
from workers.common.messages.reason import Reason, abridge
from workers.compute.cells.modes import STATISTICS
from workers.compute.cells.silence import silencing
from workers.compute.device.arrays import read_tensor
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.runtime import is_graph_mode
from workers.compute.elastic.cells import (
    CellUpdate,
    Scratch,
    ScriptLoss,
    StandIn,
    create_stand_in,
    flatten_outputs,
    flatten_results,
    rebuild_outputs,
)
from workers.compute.elastic.comparison import (
    Agreement,
    Call,
    CellComparison,
    list_samples,
    read_values,
    restoring,
    run_uncompiled,
    write_values,
)
from workers.compute.elastic.gradient_hooks import (
    GradientHooks,
    Measurement,
    depends_on_sign,
    has_own_backward,
    is_nonlinear,
)
from workers.compute.elastic.supervision import SCALE_TOLERANCE, CellRules, UpdateSupervisor, select_outputs
from workers.compute.elastic.thread import ScriptThread
from workers.compute.elastic.world import Collective
from workers.compute.internals.cells import get_children, has_hooks
from workers.compute.internals.helpers import list_helper_parameters, list_helpers
from workers.compute.internals.runtime import discard_tape
from workers.compute.optimizers.factory import loss_scale
from workers.compute.optimizers.lazy_rows import find_sparse_tables, has_lazy_rows
from workers.compute.rng.substitution import repeating_draws
from workers.data.seeding import preserving_generators
from workers.numerics.state import Array
from workers.program import BufferKind, Program

SCALE_ATTRIBUTES = "scale_sense", "loss_scale", "sens"
"""Where training cells keep their loss scale. In a linear backward pass, another scale changes only underflows."""
Batch = Sequence[Tensor]
cast = ops.Cast()


class UnknownNumber(float):
    """The 0 that replaces a Python number or an array which Muster does not compute."""

    muster_is_unknown = True


@dataclass(frozen=True, slots=True)
class Split:
    """A training cell as a program without data."""

    program: Program
    outputs: Any
    """An example of what the cell returns."""
    supervisor: UpdateSupervisor | None = None
    """Set if the cell's own code runs."""
    unknown: tuple[int, ...] = ()
    """The positions in `followed` of the outputs that Muster does not compute."""

    @property
    def followed(self) -> tuple[Any, ...]:
        """The values among `outputs` whose means the callbacks get, as tensors."""
        return self._flatten(self.outputs)

    def compute_means(self, metrics: Mapping[str, float]) -> Array:
        """Return the mean of each of the cell's outputs in the last step, given that step's metrics."""
        if self.supervisor is not None:
            return self.supervisor.means
        return select_outputs(metrics, len(self.followed))

    def build_outputs(self, means: Array) -> Any:
        """Return the cell's outputs for the callbacks. Each tensor is filled with its mean, or with 0 if unknown."""
        known = (None if position in self.unknown else mean for position, mean in enumerate(means))
        return self._fill(self.outputs, known)

    def _flatten(self, outputs: Any) -> tuple[Any, ...]:
        return flatten_outputs(outputs) if self.supervisor is None else flatten_results(outputs)

    def _fill(self, like: Any, means: Iterator[Any]) -> Any:
        if isinstance(like, tuple | list):
            return tuple(self._fill(item, means) for item in like)
        if isinstance(like, dict):
            return {key: self._fill(item, means) for key, item in like.items()}
        return _create_output(like, next(means)) if isinstance(like, Tensor) or self._flatten(like) else like


def _create_output(like: Any, mean: Any) -> Any:
    """Return a value of the same type and shape. The conformance check skips one whose mean is None."""
    if isinstance(like, Tensor):
        output = Tensor(np.full(like.shape, 0 if mean is None else mean), like.dtype)
        if mean is None:
            output.muster_is_unknown = True
        return output
    if mean is None:
        return UnknownNumber()
    if isinstance(like, np.ndarray):
        return np.full_like(like, mean)
    return like if np.float32(like) == mean else type(like)(mean)  # a constant keeps all its digits


@dataclass(frozen=True, slots=True)
class _LossScale:
    """The gradient of the loss with which a cell starts its network's backward pass: `base` × `factor`."""

    base: Parameter | float
    factor: float = 1.0

    def read(self) -> float:
        """Return the present value."""
        return self.factor * float(read_tensor(self.base).item() if isinstance(self.base, Parameter) else self.base)

    def create_reader(self, divisor: float) -> Callable[[], Any]:
        """Return a function for the value divided by `divisor`, which a graph can call."""
        return _create_reader(self.base, divisor / self.factor)


class CellSplitter:
    """Splits the cell that `Model.train` would call. `where` names that call."""

    def __init__(self, script: ScriptThread, cell: nn.Cell, workers: int, where: Reason) -> None:
        self._script = script
        self._cell = cell
        self._workers = workers
        self._where = self._locate(cell) or where
        self._optimizers = _list_optimizers(cell)
        if not self._optimizers:
            raise ProgramError(Reason.of("elastic_no_optimizer", where=self._where))
        self._weights = list({id(item): item for each in self._optimizers for item in each.parameters}.values())
        self.network = self._find_network()
        self._has_forward_state = False
        """Whether a call of the network changes parameters, such as batch statistics."""
        self._is_nonlinear = False
        """Whether `split` has found that the backward pass needs the script's own scale."""
        self._depends_on_sign = False
        """Whether the backward pass is linear only for positive factors of the loss."""
        self.assumes_linearity = False
        """Whether `split` has found a hook or `bprop` to be linear, which it need not remain."""
        self._refuse_communication()
        self.notes = [*self._list_notes()]
        """How the job differs from the plain script. `split` may add to them."""

    def split(self, batches: Iterator[Batch], collectives: Sequence[Collective]) -> Split:
        """Return the program, given at least two micro-batches. Raises ProgramError if it would train otherwise.

        `collectives` are all of the script's, since the cell may use one that is no child of it.
        """
        first = next(batches)
        is_stock = _is_stock(self._cell)
        if not is_stock:
            self._refuse_other_inputs(first)
        outputs, buffers = self._run_network(first)
        others = [] if is_stock else [*batches]
        with silencing():
            is_custom = has_own_backward(self.network)
            self._is_nonlinear = is_custom and self._test_backward(is_nonlinear, first)
            if is_custom and not (is_stock or self._is_nonlinear):
                self._depends_on_sign = self._test_backward(depends_on_sign, first)
            split = self._split_stock(outputs) if is_stock else self._split_custom(outputs, first, others, collectives)
        split.program.network.has_nonlinear_backward = self._is_nonlinear
        self.assumes_linearity = is_custom and not self._is_nonlinear
        return replace(split, program=replace(split.program, buffers=buffers))

    def list_collectives(self) -> list[Collective]:
        """Return the collectives of the training cell."""
        return [cell for _, cell in self._cell.cells_and_names() if isinstance(cell, Collective)]

    def _list_notes(self) -> Iterator[Reason]:
        counts = Counter(item.name for item in self._cell.get_parameters())
        # MindSpore then names each parameter by its path. Muster's paths differ, and are part of the weights' hash.
        if shared := [name for name, count in counts.items() if count > 1]:
            yield Reason.of("elastic_shared_names", where=self._where, names=abridge(shared))
        if hooked := GradientHooks(self._weights).name_stateful():
            yield Reason.of("elastic_stateful_hook", where=self._where, names=abridge(hooked))
        tables = find_sparse_tables([self.network])
        if lazy := [name for name in sorted(tables) if has_lazy_rows(self._cell, [name])]:
            yield Reason.of("elastic_repeated_ids", where=self._where, names=abridge(lazy))

    def _locate(self, cell: nn.Cell) -> Reason | None:
        """Name the line of a cell's `construct`, unless it is MindSpore's."""
        code = inspect.unwrap(type(cell).construct).__code__
        is_stock = type(cell).construct.__module__.startswith("mindspore.")
        return None if is_stock else self._script.name_line(code.co_filename, code.co_firstlineno)

    def _find_network(self) -> nn.Cell:
        """Return the child that has all trained weights, and among several the largest."""
        wanted = set(map(id, self._weights))
        children = [each for each in get_children(self._cell).values() if each and not _list_optimizers(each)]
        holders = [each for each in children if wanted <= set(map(id, each.get_parameters()))]
        if not holders:
            raise ProgramError(Reason.of("elastic_no_network", where=self._where))
        return max(holders, key=lambda each: len([*each.cells_and_names()]))

    def _refuse_communication(self) -> None:
        for path, cell in self.network.cells_and_names() if self._workers > 1 else ():
            if isinstance(cell, Collective):
                raise ProgramError(Reason.of("elastic_collective", where=cell.where, name="AllReduce"))
            if isinstance(cell, nn.SyncBatchNorm):
                where = self._locate(self.network) or self._where
                raise ProgramError(Reason.of("elastic_sync_batch_norm", where=where, name=path))

    def _refuse_other_inputs(self, batch: Batch) -> None:
        """Refuse a cell that computes the loss itself, or gives its network further arguments."""
        try:
            inspect.signature(self.network.construct).bind(*batch)
        except TypeError:
            why = Reason.of("elastic_cell_columns", name=type(self.network).__name__, count=len(batch))
            name = type(self._cell).__name__
            raise ProgramError(Reason.of("elastic_cell", where=self._where, name=name, why=why)) from None

    def _run_network(self, batch: Sequence[Tensor]) -> tuple[Any, dict[str, BufferKind]]:
        """Return an example of the network's outputs, and the buffers that it changes besides batch statistics."""
        parameters = list(self.network.get_parameters())
        cells = [cell for _, cell in self.network.cells_and_names()]
        ignored = {id(getattr(cell, name, None)) for cell in cells for name in STATISTICS} | {*map(id, self._weights)}
        with restoring(parameters) as before, _without_dropout(cells):
            outputs = run_uncompiled(lambda: Call(self.network)(*batch))
            rows = zip(parameters, before, read_values(parameters), strict=True)
            written = [item for item, old, new in rows if old.tobytes() != new.tobytes()]
            self._has_forward_state |= bool(written)
            changed = [item.name for item in written if id(item) not in ignored]
            zeros = [Tensor(ops.zeros(leaf.shape, leaf.dtype).asnumpy()) for leaf in flatten_outputs(outputs)]
        if not (zeros and zeros[0].is_floating_point()):
            raise ProgramError(Reason.of("elastic_no_loss", where=self._locate(self.network) or self._where))
        if changed and self._workers > 1:
            raise ProgramError(Reason.of("elastic_worker_state", where=self._where, names=abridge(changed)))
        return rebuild_outputs(outputs, zeros), dict.fromkeys(changed, "sum")

    def _test_backward(self, test: Callable[[Callable[[float], Measurement], float], bool], batch: Batch) -> bool:
        """Return the result of a test for a nonlinear backward pass, or True if the pass fails in it."""
        cells = [cell for _, cell in self.network.cells_and_names()]

        def measure(factor: float) -> Measurement:
            loss = ScriptLoss(self.network, lambda: factor)
            differentiate = ms.value_and_grad(lambda: flatten_outputs(loss.construct(*batch))[0], None, self._weights)
            with restoring(list(self.network.get_parameters())), _without_dropout(cells):
                write_values(self._weights, [*map(_displace, read_values(self._weights))])
                discard_tape()
                with preserving_generators(), repeating_draws():  # other draws would hide all but gross differences
                    value, gradients = run_uncompiled(differentiate)
                arrays = [cast(each, ms.float32).asnumpy().copy() for each in gradients]
                return Measurement(value.asnumpy().tobytes(), arrays)

        try:
            return test(measure, float(_find_loss_scale(self._cell)))
        except Exception as error:  # noqa: BLE001 - a hook may reject large gradients, which is no reason to refuse the script
            raise_if_fault(error)
            return True

    def _split_stock(self, outputs: Any) -> Split:
        """The rank scales the loss by the optimizer's `loss_scale`, whereas the cell scales it by `sens`."""
        [optimizer] = self._optimizers
        reducer = self._cell.grad_reducer
        ratio = float(self._cell.sens) / loss_scale(optimizer)
        factor = reducer.factor if isinstance(reducer, Collective) else 1
        network = ScriptLoss(self.network, None if ratio == 1 else _create_reader(ratio, 1.0))
        hook = None if factor == 1 else _create_divider(_create_reader(1.0, factor), 1.0)
        program = Program(network, lambda _: optimizer, (), on_gradients=hook)
        return Split(program, outputs)

    def _split_custom(
        self, outputs: Any, first: Batch, others: Sequence[Batch], collectives: Sequence[Collective]
    ) -> Split:
        stand_in = create_stand_in(self.network, self._weights, outputs, first).set_train()
        stand_in.set_grad(self.network.requires_grad)
        _replace_child(self._cell, self.network, stand_in)
        last = others[-1]
        keeps_shapes = _have_equal_shapes(first, last) or all(leaf.ndim == 0 for leaf in flatten_outputs(outputs))
        last_outputs = outputs if keeps_shapes else self._run_network(last)[0]
        scale = self._measure_scale(stand_in, first, outputs)
        comparison = CellComparison(self._cell, stand_in, last, last_outputs, scale.create_reader(1))
        agreement = self._compare(comparison, stand_in.muster_scratch)
        if self._workers > 1 and not agreement.mutes_hooks:
            found = self._find_scale_of_hooks(stand_in, last, last_outputs)
            scale, comparison, agreement = found or (scale, comparison, agreement)
        samples = list_samples(first[1:], (others[0] if _have_equal_shapes(first, others[0]) else first)[1:])
        if len(comparison.shapes) == 1 and self._ignores_shapes(first, *comparison.shapes):
            stand_in.muster_scratch.expect_shapes(*comparison.shapes)
        usage = run_uncompiled(lambda: comparison.find_usage(samples))
        if self._has_forward_state:  # the further call would change it again
            usage = replace(usage, calls_again=False)
            is_compiled = is_graph_mode() or hasattr(type(self._cell).construct, "__wrapped__")
            if usage.calls > 1 and not is_compiled:  # a graph merges equal calls
                self.notes.append(Reason.of("elastic_forward_twice", where=self._where, name=type(self._cell).__name__))
        update = CellUpdate(self._cell, self._weights, stand_in.muster_scratch, len(flatten_results(agreement.outputs)))
        collectives = collectives if self._workers > 1 else ()
        for collective in collectives:
            collective.scratch = update.scratch
        likes = flatten_outputs(outputs)
        rules = CellRules(self._where, agreement, self.network, likes, samples, usage, self._workers, bool(collectives))
        update.muster_supervisor = UpdateSupervisor(update, rules, scale.read if self._is_nonlinear else None)
        read_ratio = scale.create_reader(loss_scale(update))
        is_scaled = isinstance(scale.base, Parameter) or read_ratio() != 1
        read_scale = read_ratio if is_scaled else None
        held = [item for item in list_helper_parameters(self._cell) if item is not scale.base]
        program = Program(
            ScriptLoss(self.network, read_scale, sums_all=agreement.sums_all, full_size=agreement.full_size),
            lambda _: update,
            (),
            on_gradients=_create_divider(read_ratio, loss_scale(update)),
            extra_state=_name_uniquely([scale.base, *held] if isinstance(scale.base, Parameter) else held),
        )
        return Split(program, agreement.outputs, update.muster_supervisor, usage.unknown)

    def _measure_scale(self, stand_in: StandIn, batch: Batch, outputs: Any) -> _LossScale:
        """Return the scale of the rank's backward pass.

        A nonlinear one needs the gradient with which the cell starts it, which may also come from a literal, a mean or
        a division by the accumulation steps. A linear one keeps the bits that it has with the declared scale.
        One that depends only on the gradient's sign becomes nonlinear if the cell negates its loss.
        """
        declared = _LossScale(_find_loss_scale(self._cell))
        if not (self._is_nonlinear or self._depends_on_sign):
            return declared
        comparison = CellComparison(self._cell, stand_in, batch, outputs, declared.create_reader(1))
        try:
            measured = run_uncompiled(comparison.measure_loss_gradient)
        except Exception as error:  # noqa: BLE001 - the comparison reports the cell's errors
            raise_if_fault(error)
            return declared
        self._is_nonlinear |= measured * declared.read() < 0
        if not (self._is_nonlinear and math.isfinite(measured) and measured and declared.read()):
            return declared
        candidates = [declared, *map(_LossScale, _list_numbers(self._cell, self._weights))]
        equal = (each for each in candidates if math.isclose(each.read(), measured, rel_tol=SCALE_TOLERANCE))
        return next(equal, replace(declared, factor=measured / declared.read()))

    def _find_scale_of_hooks(
        self, stand_in: StandIn, batch: Batch, outputs: Any
    ) -> tuple[_LossScale, CellComparison, Agreement] | None:
        """Return a number of the cell that explains the hooks' effect as the loss scale. Warn if there is none.

        Otherwise the hooks run again in the update, on the mean gradient, whereas a worker clips only its own.
        """
        for scale in map(_LossScale, _list_numbers(self._cell, self._weights)):
            comparison = CellComparison(self._cell, stand_in, batch, outputs, scale.create_reader(1))
            found = run_uncompiled(comparison.compare)
            if isinstance(found, Agreement) and found.mutes_hooks:
                return scale, comparison, found
        names = abridge([item.name for item in self._weights if item.hooks()])
        self.notes.append(Reason.of("elastic_hook_on_mean", where=self._where, names=names))
        return None

    def _ignores_shapes(self, batch: Batch, shapes: Sequence[tuple[int, ...]]) -> bool:
        """Return whether the cell reshapes columns after the first, and that changes neither the loss nor its gradient.

        The rank passes the columns as they are. That matters if the loss broadcasts them.
        """
        if [*map(math.prod, shapes)] != [column.size for column in batch[1:]]:
            return False
        reshaped = [batch[0], *(column.reshape(shape) for column, shape in zip(batch[1:], shapes, strict=True))]
        if _have_equal_shapes(batch, reshaped):
            return False
        pairs = zip(self._differentiate(batch), self._differentiate(reshaped), strict=True)
        return all(
            one.size == other.size and np.linalg.norm(one - other) <= 1e-5 * np.linalg.norm(one) for one, other in pairs
        )

    def _differentiate(self, batch: Batch) -> list[Array]:
        """Return the network's outputs and gradients as vectors."""
        cells = [cell for _, cell in self.network.cells_and_names()]
        with restoring(list(self.network.get_parameters())), _without_dropout(cells):
            discard_tape()  # MindSpore would continue from an earlier forward pass, at weights that have changed since
            results = run_uncompiled(lambda: ms.value_and_grad(self.network, None, self._weights)(*batch))
            return [leaf.asnumpy().astype(np.float64).ravel() for leaf in flatten_outputs(results)]

    def _compare(self, comparison: CellComparison, scratch: Scratch) -> Agreement:
        """Compare in PyNative mode, which spares two compilations. A difference counts only in the script's mode."""
        name = type(self._cell).__name__
        try:
            found = run_uncompiled(comparison.compare)
            if isinstance(found, Reason) and is_graph_mode():
                found = comparison.compare()
            if isinstance(found, Reason):
                found = self._blame_other_gradients(comparison, scratch) or found
        except WorkerError:
            raise
        except Exception as error:
            raise_if_fault(error)
            why = Reason.of("elastic_cell_fails")
            raise ProgramError(Reason.of("elastic_cell", where=self._where, name=name, why=why)) from error
        if isinstance(found, Reason):
            raise ProgramError(Reason.of("elastic_cell", where=self._where, name=name, why=found))
        return found

    def _blame_other_gradients(self, comparison: CellComparison, scratch: Scratch) -> Reason | None:
        """Name the parameters outside the optimizers, if the updates differ only because of their gradients."""
        trained = set(map(id, self._weights))
        names = [item.name for item in scratch.tested if id(item) not in trained]
        scratch.tested = tuple(self._weights)
        if not names or isinstance(run_uncompiled(comparison.compare), Reason):
            return None
        return Reason.of("elastic_cell_other_gradients", names=abridge(names))


def _displace(values: Array) -> Array:
    """Return nearby weights. A layer that is initialized with zeros would hide the gradients before it."""
    offsets = np.cos(np.arange(values.size, dtype=np.float32)).reshape(values.shape) * np.float32(0.01)
    return np.asarray(values + offsets, values.dtype)


def _have_equal_shapes(one: Batch, other: Batch) -> bool:
    return [column.shape for column in one] == [column.shape for column in other]


def _is_stock(cell: nn.Cell) -> bool:
    """Return whether a training cell does nothing but apply the reduced gradients."""
    if type(cell) is not nn.TrainOneStepCell or cell.return_grad or has_hooks(cell):
        return False
    return isinstance(cell.grad_reducer, Collective | nn.Identity)


@contextmanager
def _without_dropout(cells: Sequence[nn.Cell]) -> Iterator[None]:
    """Muster replaces these cells later, so the job needs none of their kernels."""
    active = [cell for cell in cells if isinstance(cell, nn.Dropout) and cell.training]
    for cell in active:
        cell.set_train(False)
    yield
    for cell in active:
        cell.set_train(True)


def _list_optimizers(cell: nn.Cell) -> list[nn.Optimizer]:
    """Return the outermost optimizers within a cell."""
    if isinstance(cell, nn.Optimizer):
        return [cell]
    found = (each for child in get_children(cell).values() if child for each in _list_optimizers(child))
    return list({id(each): each for each in found}.values())


def _replace_child(cell: nn.Cell, old: nn.Cell, new: nn.Cell) -> None:
    """Also replace it in the functions that the cell holds, such as a result of `value_and_grad`."""
    children = get_children(cell)
    children.update({name: new for name, child in children.items() if child is old})
    pending = [*vars(cell).values()]
    seen = set()
    while pending:
        function = pending.pop()
        if not isinstance(function, FunctionType) or function in seen:
            continue
        seen.add(function)
        for variable in function.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                pending.append(variable.cell_contents)
                if variable.cell_contents is old:
                    variable.cell_contents = new


def _find_loss_scale(cell: nn.Cell) -> Parameter | float:
    scalers = (each for each in list_helpers(cell) if isinstance(each, amp.LossScaler))
    values = [getattr(each, "scale_value", None) for each in scalers]
    values += [getattr(cell, name, None) for name in SCALE_ATTRIBUTES]
    scales = (each for each in values if isinstance(each, Parameter | float | int))
    scale = next((each for each in scales if not isinstance(each, Parameter) or each.size == 1), 1.0)
    return scale if isinstance(scale, Parameter) else float(scale) or 1.0


def _list_numbers(cell: nn.Cell, weights: Sequence[Parameter]) -> list[Parameter | float]:
    """Return a cell's own attributes that could be a loss scale. Parameters come first, because they may change."""
    trained = set(map(id, weights))
    parameters = [item for item in cell.get_parameters(expand=False) if _is_scalar(item) and id(item) not in trained]
    numbers = (float(each) for each in vars(cell).values() if _is_scalar(each) and not isinstance(each, Parameter))
    return [each for each in (*parameters, *dict.fromkeys(numbers)) if 0 < float(each) < math.inf]


def _is_scalar(value: Any) -> bool:
    if isinstance(value, Tensor):
        return bool(value.size == 1 and (value.is_floating_point() or value.dtype in (ms.int32, ms.int64)))
    return isinstance(value, int | float | np.integer | np.floating) and not isinstance(value, bool)


def _name_uniquely(parameters: list[Parameter]) -> list[Parameter]:
    """The training state stores them by name, and two helper objects may each have a `counter`."""
    names: set[str] = set()
    for index, item in enumerate(parameters):
        if item.name in names:
            item.name = f"{item.name}.{index}"
        names.add(item.name)
    return parameters


def _create_reader(scale: Parameter | float, divisor: float) -> Callable[[], Any]:
    """Return a function for scale / divisor. As an attribute, a parameter would count as one of the network's."""

    def read_number() -> Any:
        return scale / divisor

    def read_parameter() -> Any:
        return ops.stop_gradient(cast(scale, ms.float32).reshape(())) / divisor

    return read_parameter if isinstance(scale, Parameter) else read_number


def _divide(divisor: Any, gradient: Tensor) -> Tensor:
    return gradient / divisor


def _create_divider(read: Callable[[], Any], factor: float) -> Callable[[tuple[Tensor, ...]], tuple[Tensor, ...]]:
    """Return an `on_gradients` that divides by read() × factor."""
    apply = ops.Map()

    def divide(gradients: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        return apply(ops.partial(_divide, read() * factor), gradients)  # type: ignore[no-any-return]

    return divide
