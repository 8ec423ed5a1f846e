"""The user's network in plain MindSpore: builds it, loads the job's weights, and differentiates one micro-batch."""

import math
import os
import shutil
import tempfile
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops

from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.compute.cells.names import allowing_renames
from workers.compute.device.arrays import to_numpy_type
from workers.compute.internals.cells import has_custom_gradient
from workers.compute.loading.initialization import InitialWeights, defer_initialization
from workers.compute.loading.pretrained import list_parameters
from workers.conformance.recordings import ReferenceRequest, Unchecked, list_cells
from workers.conformance.reference.batches import Names
from workers.conformance.reference.draws import RecordedDraws
from workers.conformance.reference.loss import (
    NO_SCALAR,
    Returned,
    bind_network,
    create_loss_function,
    create_sums_function,
    is_count,
    is_weighted_sum,
)
from workers.conformance.reference.modes import enter_training_mode, evaluating
from workers.numerics.state import Array
from workers.program import Program

HALF_TYPES = ms.float16, ms.bfloat16
MAX_PLACEHOLDER_ELEMENTS = 1 << 26


class PlainNetwork:
    """A built program on the CPU. It changes MindSpore for the rest of the process."""

    def __init__(self, request: ReferenceRequest, program: Program) -> None:
        self.program = program
        self._method = request.method
        self.parameters = list_parameters(program)
        self.cells = list_cells(program)
        self.roots = [root for root in (program.network, program.loss) if isinstance(root, nn.Cell)]
        self._initial = InitialWeights(program, request.work.seed)
        self.names = _name_parameters(self.cells, self.parameters)
        self.trainable = _list_trainable(program)
        self.shapes = [tuple(item.shape) for item in self.parameters]
        self.resident: Collection[int] = range(len(self.parameters))
        """The parameters that have memory of their own."""
        self._placeholder = np.empty(0, np.float32)
        if request.method == "blocks":
            self.hold(())
        else:
            self._allocate()
        enter_training_mode(program)
        self.is_weighted: bool | None = None
        """Whether a returned pair of scalars is (sum, weight). None until that is decided."""
        self.has_returned_pair = False
        self.sparse_tables = {id(cell.embedding_table) for _, cell in self.cells if _is_sparse_lookup(cell)}
        """The ids of the parameters whose gradients are sparse in graph mode."""
        self.draws = RecordedDraws([cell for _, cell in self.cells])
        self.is_half = any(item.dtype in HALF_TYPES for item in self.parameters)
        """Whether the program itself computes in 16 bits."""
        self.on_output: Callable[[nn.Cell, Any], None] = lambda cell, output: None
        self._has_tensor_hooks = False
        self._functions: dict[tuple[object, ...], Any] = {}
        self._install_observers()

    @property
    def alters_gradients(self) -> bool:
        """Whether hooks or `bprop` may make the gradients differ from the loss's derivatives on purpose."""
        is_custom = (has_custom_gradient(cell) for _, cell in self.cells)
        return self._has_tensor_hooks or any(is_custom) or any(item.hooks() for item in self.parameters)

    def get_values(self, index: int) -> Array:
        """Return a parameter's memory."""
        return np.asarray(self.parameters[index].asnumpy())

    def initialize(self, index: int) -> None:
        """Give a parameter the job's initial values."""
        self.get_values(index)[...] = 0
        self._initial.fill(self.parameters[index], self.get_values(index))

    def hold(self, indices: Collection[int]) -> None:
        """Give memory only to these parameters and `extra_state`.

        The others share NaNs or, if they are very large, have zeros that take no memory until they are written.
        """
        extra = {id(item) for item in self.program.extra_state}
        self.resident = {*indices, *(index for index, item in enumerate(self.parameters) if id(item) in extra)}
        sizes = [size for size in map(math.prod, self.shapes) if size <= MAX_PLACEHOLDER_ELEMENTS]
        if self._placeholder.size < max(sizes, default=0):
            self._placeholder = np.full(max(sizes), np.nan, np.float32)
        for index, (item, shape) in enumerate(zip(self.parameters, self.shapes, strict=True)):
            shared = self._placeholder[: math.prod(shape)]
            is_shared = index not in self.resident and item.dtype == ms.float32 and shared.size == math.prod(shape)
            _bind(item, shared.reshape(shape) if is_shared else np.zeros(shape, to_numpy_type(item.dtype)))

    def shrink_other_weights(self) -> None:
        """Leave one element of each trainable weight that is not resident, so that an optimizer has little state."""
        kept = {id(self.parameters[index]) for index in self.resident}
        for item in self.trainable:
            if id(item) not in kept:
                _bind(item, np.zeros((1,) * item.ndim, to_numpy_type(item.dtype)))

    def create_optimizer(self) -> nn.Optimizer:
        """Call the optimizer factory, which may register hooks. Its state is not allocated."""
        with defer_initialization():
            return self.program.optimizer(list(self.trainable))

    def run(
        self, columns: Sequence[Array], names: Names, trained: Sequence[int], samples: int
    ) -> tuple[float, float, Mapping[int, Array]]:
        """Return a micro-batch's loss sum and weight, and the sum's gradients for the parameters `trained`."""
        is_weighted = self.is_weighted is not False
        returned, gradients = self._compute_loss(columns, names, trained, samples, is_weighted=is_weighted)
        self.has_returned_pair |= returned.kind != NO_SCALAR
        arrays = {index: _read(item) for index, item in zip(trained, gradients, strict=True)}
        return returned.first, returned.second, arrays

    def compute_sums(self, sums: Callable[..., Any], columns: Sequence[Array], names: Names) -> list[float]:
        """Return the evaluation's sums over one batch."""
        key = "sums", names
        if key not in self._functions:
            forward = bind_network(self.program.network, names[:-1], len(columns) - 1, is_graph=self._method == "graph")
            self._functions[key] = self._compile(create_sums_function(sums, forward))
        values = self._functions[key](*_to_tensors(columns))
        if not isinstance(values, tuple | list):
            values = [values]
        return [_read(Tensor(item)).item() for item in values]

    def forget_loss_form(self) -> None:
        """Leave the loss's form open again. It may return other values in another mode."""
        self.is_weighted = None
        self.has_returned_pair = False

    def probe_loss_form(self, columns: Sequence[Array], names: Names, samples: int) -> bool | None:
        """Return whether the loss is (sum, weight), from half of a micro-batch. None if that cannot be told."""
        if any(column.shape[:1] != (samples,) for column in columns):
            return None
        count = max(1, samples // 2)
        half = [column[:count] for column in columns]
        doubled = [np.concatenate([column, column]) for column in half]
        noisy = [cell for _, cell in self.cells if isinstance(cell, nn.Dropout) or hasattr(cell, "moving_mean")]
        self.draws.begin((), ())
        try:
            with evaluating(noisy):
                once, _ = self._compute_loss(half, names, (), count, is_weighted=True)
                if samples == 1 and is_count(once):  # two samples may not fit in memory
                    return True
                twice, _ = self._compute_loss(doubled, names, (), 2 * count, is_weighted=True)
        except (RuntimeError, TypeError, ValueError, IndexError):  # the network takes only one batch size
            return None
        is_unclear = twice.kind != NO_SCALAR and (once.first == 0 or self.draws.has_unrecorded_draws())
        return None if is_unclear else is_weighted_sum(once, twice)

    def _compute_loss(
        self, columns: Sequence[Array], names: Names, trained: Sequence[int], samples: int, *, is_weighted: bool
    ) -> tuple[Returned, Sequence[Tensor]]:
        key = names, tuple(trained), samples, is_weighted, tuple(cell.training for _, cell in self.cells)
        if key not in self._functions:
            is_graph = self._method == "graph"
            inputs = len(columns) if self.program.loss is None else len(columns) - 1  # without the label
            forward = bind_network(self.program.network, names, inputs, is_graph=is_graph)
            before_loss = None if is_graph else self.draws.synchronize
            function = create_loss_function(self.program, forward, before_loss, samples, is_weighted=is_weighted)
            weights = [self.parameters[index] for index in trained]
            function = ms.value_and_grad(function, None, weights, has_aux=True) if trained else function
            self._functions[key] = self._compile(function)
        result = self._functions[key](*_to_tensors(columns))
        values, gradients = result if trained else (result, ())
        first, second, kind = (_read(item).item() for item in values)
        return Returned(first, second, int(kind)), gradients

    def _compile(self, function: Callable[..., Any]) -> Callable[..., Any]:
        return Compiled(function) if self._method == "graph" else function

    def _allocate(self) -> None:
        """Give the parameters memory. That of streamed weights is a file, whose pages the kernel loads and evicts."""
        size = sum(item.nbytes for item in self.parameters)
        if self._method == "streamed" and 2 * size > shutil.disk_usage(".").free:
            raise Unchecked(Reason.of(Code.CONFORMANCE_NO_MEMORY))
        with tempfile.TemporaryFile(dir=".") as file:
            for item in self.parameters:
                dtype = to_numpy_type(item.dtype)
                is_mapped = self._method == "streamed" and item.ndim > 1
                end = file.seek(0, os.SEEK_END)
                start = math.ceil(end / 64) * 64
                array = np.memmap(file, dtype, "r+", start, item.shape) if is_mapped else np.zeros(item.shape, dtype)
                _bind(item, np.asarray(array))

    def _install_observers(self) -> None:
        """Watch the calls of cells and the registration of hooks, without changing what they compute."""
        if self._method == "graph":
            self.draws.install_in_graph_mode()
            return
        self.draws.install_in_pynative_mode()
        call = nn.Cell.__call__
        register = Tensor.register_hook

        def observe_call(cell: nn.Cell, /, *args: Any, **kwargs: Any) -> Any:
            self.draws.synchronize()
            output = call(cell, *args, **kwargs)
            self.draws.synchronize()
            self.is_half |= isinstance(output, Tensor) and output.dtype in HALF_TYPES
            self.on_output(cell, output)
            return output

        def observe_hook(tensor: Tensor, hook: Any) -> Any:
            self._has_tensor_hooks = True
            return register(tensor, hook)

        nn.Cell.__call__ = observe_call
        Tensor.register_hook = observe_hook
        for operator in (ops.EmbeddingLookup, ops.SparseGatherV2):
            operator.__call__ = self._observe_lookup(operator.__call__)

    def _observe_lookup(self, call: Callable[..., Tensor]) -> Callable[..., Tensor]:
        def look_up(operator: Any, table: Tensor, *others: Any) -> Tensor:
            if isinstance(table, Parameter):
                self.sparse_tables.add(id(table))
            return call(operator, table, *others)

        return look_up


class Compiled(nn.Cell):  # type: ignore[misc]
    """Runs a function as one graph."""

    def __init__(self, function: Callable[..., Any]) -> None:
        super().__init__()
        self.function = function

    def construct(self, *columns: Tensor) -> Any:
        """Return the function's result."""
        return self.function(*columns)


def _bind(parameter: Parameter, array: Array) -> None:
    parameter.init = None
    parameter.init_mode = None
    parameter.set_data(ms.from_numpy(array))


def _name_parameters(cells: Sequence[tuple[str, nn.Cell]], parameters: Sequence[Parameter]) -> list[str]:
    paths = {
        id(item): f"{path}.{name}".removeprefix("<network>.")
        for path, cell in reversed(cells)
        for name, item in cell.parameters_and_names(expand=False)
    }
    return [paths.get(id(item), item.name) for item in parameters]


def _list_trainable(program: Program) -> list[Parameter]:
    """Return the argument of the optimizer factory. An optimizer needs unique names, so a loss's get a prefix."""
    found = list(program.network.trainable_params())
    loss = program.loss
    if not isinstance(loss, nn.Cell) or loss is program.network:
        return found
    names = {item.name: item for item in program.network.get_parameters()}
    if any(names.get(item.name, item) is not item for item in loss.get_parameters()):
        with allowing_renames():
            loss.update_parameters_name("loss.")
    known = {id(item) for item in (*found, *program.extra_state)}
    return found + [item for item in loss.trainable_params() if id(item) not in known]


def _is_sparse_lookup(cell: nn.Cell) -> bool:
    return isinstance(cell, nn.EmbeddingLookup) and bool(cell.sparse)


def _to_tensors(columns: Sequence[Array]) -> list[Tensor]:
    return [ms.from_numpy(np.array(item)) for item in columns]


def _read(tensor: Tensor) -> Array:
    return np.asarray(tensor.to(ms.float32).asnumpy() if tensor.dtype != ms.float32 else tensor.asnumpy())
