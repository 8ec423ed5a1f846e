"""The user's network in plain MindSpore: builds it, loads the job's weights, and differentiates one micro-batch."""

import inspect
import os
import shutil
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops

from workers.common.messages.reason import Reason
from workers.compute.cells.modes import capture_modes
from workers.compute.device.arrays import to_numpy_type
from workers.compute.device.runtime import choose_device, reset_modes, set_mode
from workers.compute.internals.cells import has_custom_gradient
from workers.compute.internals.thread_pools import run_kernels_inline
from workers.compute.loading.building import build
from workers.compute.loading.initialization import InitialWeights, defer_initialization
from workers.compute.loading.pretrained import list_parameters
from workers.conformance.evidence import Request, list_cells
from workers.conformance.reference.draws import Replay
from workers.data.feed import Feed
from workers.data.order import MappedSampling
from workers.numerics.state import Array

HALF_TYPES = ms.float16, ms.bfloat16


class Unchecked(Exception):
    """The comparison cannot be made. The argument says why."""


class PlainSum(nn.Cell):  # type: ignore[misc]
    """What `ctx.Sum` means, without partitions."""

    def __init__(self, parts: Sequence[nn.Cell]) -> None:
        super().__init__()
        for number, part in enumerate(parts):
            self.insert_child_to_cell(str(number), part)
        self.terms = list(parts)

    @property
    def parts(self) -> dict[int, nn.Cell]:
        """The partitions by index."""
        return dict(enumerate(self.terms))

    def construct(self, *args: Any, **kwargs: Any) -> Any:
        """Return the sum of the cells' outputs."""
        total = self.terms[0](*args, **kwargs)
        for term in self.terms[1:]:
            total = total + term(*args, **kwargs)
        return total


class PlainNetwork:
    """A built program on the CPU. It changes MindSpore for the rest of the process."""

    def __init__(self, request: Request) -> None:
        work, self._method = request.work, request.method
        mode = _configure_mindspore(is_graph=request.method == "graph")
        # The job's own initialization, because `build` may derive constants and samples from the global generators.
        with nullcontext() if work.execution == "graph" else defer_initialization():
            program, hooks = build(work, PlainSum)
        self._program = program
        reset_modes(mode)
        self.parameters, self.cells = list_parameters(program), list_cells(program)
        self.feed = Feed(program.dataset, program, work.seed)
        self.sampling = MappedSampling(
            self.feed.length, work.shards, work.shard_batch, work.seed, program.drop_remainder
        )
        hooks.steps = self.sampling.steps_total(*work.duration)
        self._initial = InitialWeights(program, work.seed)
        self.names = _name_parameters(self.cells, self.parameters)
        self._allocate()
        for root in (program.network, program.loss):
            if isinstance(root, nn.Cell):
                capture_modes(root).train()
        self.replay = Replay([cell for _, cell in self.cells])
        self.is_half = any(item.dtype in HALF_TYPES for item in self.parameters)
        """Whether the program itself computes in 16 bits."""
        self.on_output: Callable[[nn.Cell, Any], None] = lambda cell, output: None
        self._has_tensor_hooks, self._functions = False, dict[tuple[int, ...], Any]()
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

    def create_optimizer(self) -> None:
        """Call the optimizer factory, which may register hooks. Its state is not allocated."""
        with defer_initialization():
            self._program.optimizer([item for item in self.parameters if item.requires_grad])

    def run(self, columns: Sequence[Array], trained: Sequence[int]) -> tuple[float, float, Mapping[int, Array]]:
        """Return a micro-batch's loss sum and weight, and the sum's gradients for the parameters `trained`."""
        if (key := tuple(trained)) not in self._functions:
            function = _create_loss_function(self._program, len(columns), self.replay.synchronize, self._method)
            weights = [self.parameters[index] for index in trained]
            function = ms.value_and_grad(function, None, weights, has_aux=True) if trained else function
            self._functions[key] = Compiled(function) if self._method == "graph" else function
        result = self._functions[key](*(ms.from_numpy(np.array(item)) for item in columns))
        (total, weight), gradients = result if trained else (result, ())
        arrays = {index: _read(item) for index, item in zip(trained, gradients, strict=True)}
        return _read(total).item(), _read(weight).item(), arrays

    def _allocate(self) -> None:
        """Give the parameters memory. That of streamed weights is a file, whose pages the kernel loads and evicts."""
        size = sum(item.nbytes for item in self.parameters)
        if self._method == "streamed" and 2 * size > shutil.disk_usage(".").free:
            raise Unchecked(Reason.of("conformance_no_memory"))
        with tempfile.TemporaryFile(dir=".") as file:
            for item in self.parameters:
                dtype, is_mapped = to_numpy_type(item.dtype), self._method == "streamed" and item.ndim > 1
                end = file.seek(0, os.SEEK_END)
                start = end + -end % 64
                array = np.memmap(file, dtype, "r+", start, item.shape) if is_mapped else np.zeros(item.shape, dtype)
                item.init = item.init_mode = None
                item.set_data(ms.from_numpy(np.asarray(array)))

    def _install_observers(self) -> None:
        """Watch the calls of cells and the registration of hooks, without changing what they compute."""
        if self._method == "graph":
            self.replay.install_in_graph_mode()
            return
        self.replay.install_in_pynative_mode()
        call, register = nn.Cell.__call__, Tensor.register_hook

        def observe_call(cell: nn.Cell, /, *args: Any, **kwargs: Any) -> Any:
            self.replay.synchronize()
            output = call(cell, *args, **kwargs)
            self.replay.synchronize()
            self.is_half |= isinstance(output, Tensor) and output.dtype in HALF_TYPES
            self.on_output(cell, output)
            return output

        def observe_hook(tensor: Tensor, hook: Any) -> Any:
            self._has_tensor_hooks = True
            return register(tensor, hook)

        nn.Cell.__call__, Tensor.register_hook = observe_call, observe_hook


class Compiled(nn.Cell):  # type: ignore[misc]
    """Runs a function as one graph."""

    def __init__(self, function: Callable[..., Any]) -> None:
        super().__init__()
        self.function = function

    def construct(self, *columns: Tensor) -> Any:
        """Return the function's result."""
        return self.function(*columns)


def _configure_mindspore(*, is_graph: bool) -> Any:
    """Select one CPU thread and the mode, and turn off recomputation, which would draw random numbers twice."""
    choose_device(1)
    nn.Cell.recompute = lambda cell, **options: None
    ms.recompute = lambda block, /, *args, **kwargs: block(*args, **kwargs)
    if not is_graph:
        os.environ["MS_JIT"] = "0"
        run_kernels_inline()
    set_mode(mode := "graph" if is_graph else "eager")
    return mode


def _name_parameters(cells: Sequence[tuple[str, nn.Cell]], parameters: Sequence[Parameter]) -> list[str]:
    paths = {
        id(item): f"{path}.{name}".removeprefix("<network>.")
        for path, cell in reversed(cells)
        for name, item in cell.parameters_and_names(expand=False)
    }
    return [paths.get(id(item), item.name) for item in parameters]


def _create_loss_function(program: Any, columns: int, before_loss: Callable[[], None], method: str) -> Any:
    """Return a function of the sample columns that returns the loss's sum and weight."""
    network, loss, is_eager = program.network, program.loss, method != "graph"
    if is_eager and type(network).construct is nn.SequentialCell.construct and columns - (loss is not None) > 1:
        network = _pass_columns_to_cells(network)

    def compute_loss(*batch: Tensor) -> tuple[Tensor, Tensor]:
        if loss is None:
            return _weigh(network(*batch), batch[0].shape[0])
        outputs = network(*batch[:-1])
        if is_eager:
            before_loss()
        return _weigh(loss(outputs, batch[-1]), batch[0].shape[0])

    return compute_loss


def _weigh(value: Any, samples: int) -> tuple[Tensor, Tensor]:
    if isinstance(value, (tuple, list)):  # noqa: UP038 - MindSpore compiles no union
        if len(value) == 2 and isinstance(value[1], (int, float)):  # noqa: UP038
            return value[0], ops.Cast()(value[1], ms.float32)
        if len(value) == 2 and isinstance(value[1], Tensor) and value[1].size == 1:
            return value[0], value[1]
        value = value[0]
    return value * samples, ops.Cast()(samples, ms.float32)


def _pass_columns_to_cells(network: nn.SequentialCell) -> Callable[..., Any]:
    """Return the network as documented for several columns: a cell with more required arguments gets the next."""

    def run(x: Tensor, *others: Tensor) -> Any:
        for cell in network:
            spec = inspect.getfullargspec(type(cell).construct)
            x = cell(x, *others[: max(0, len(spec.args) - len(spec.defaults or ()) - 2)])
        return x

    return run


def _read(tensor: Tensor) -> Array:
    return np.asarray(tensor.to(ms.float32).asnumpy() if tensor.dtype != ms.float32 else tensor.asnumpy())
