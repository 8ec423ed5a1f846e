"""Decoding passes through the cells that train, in any layout. They record no tape, and change no state."""

import zlib
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import numpy as np
from mindspore import Tensor, mint, nn

from workers.compute.blocks.boundaries import pack, unpack
from workers.compute.blocks.dependencies import StageEnd
from workers.compute.blocks.differentiation import running_eagerly
from workers.compute.blocks.executor import BlockExecutor
from workers.compute.blocks.forward import call_in_precision
from workers.compute.blocks.partitions import all_reduce_terms
from workers.compute.blocks.tape import Variable
from workers.compute.blocks.upcasting import call_upcast
from workers.compute.cells.half_storage import get_storage, has_half_storage, read_rows
from workers.compute.cells.precision import COMPUTE_DTYPES
from workers.compute.device.arrays import Value, convert, make_tensor, to_host, view_tensor
from workers.compute.device.runtime import is_cpu_target
from workers.compute.engine.step import Step
from workers.compute.operators.decoding import sample_logits
from workers.compute.operators.grouped import GroupedLinear, StackedLinear, copy_weights
from workers.compute.operators.kernels.operators import KernelOperators
from workers.compute.operators.tiles import ABT
from workers.compute.tensor_parallel.sums import Sum
from workers.compute.tensor_parallel.vocabulary import LogitsPartition
from workers.data.rollouts import Policy, Rollouts
from workers.inference.views import CellView, Form, Runner
from workers.numerics.state import Array
from workers.rollouts.host_products import multiply, read_weight
from workers.rollouts.sampler import NUMPY, Choices, KernelFunctions, Noise, choose_tokens, draw_noise, sample_partition

DECODING = -2
"""The micro-batch index of these passes in transfers between stages."""
HIDDEN = 0, 0
"""The name of the only tensor in a boundary."""


class PolicyRunner(Runner):
    """Runs this rank's partitions and stages of the policy. All ranks of a model copy must make the same calls."""

    def __init__(self, engine: Step, executor: BlockExecutor, rollouts: Rollouts, poll: Callable[[], None]) -> None:
        self._is_on_cpu = is_cpu_target()
        self._kernels: KernelOperators | None = rollouts.policy.head.cpu_kernels
        self._functions = NUMPY if self._kernels is None else KernelFunctions(self._kernels.kernels)
        own: dict[type, Form] = {Sum: self._add_partitions, LogitsPartition: self._sample_partition}
        if not self._is_on_cpu:
            own[LogitsPartition] = self._sample_on_device
            own |= dict.fromkeys((GroupedLinear, StackedLinear), _multiply_groups)
        super().__init__({**rollouts.policy.create_forms(multiply), **own}, is_on_host=self._is_on_cpu)
        self._engine = engine
        self._executor = executor
        self._poll = poll
        self._temperature = rollouts.temperature
        self._blocks = executor.blocks.structure.blocks
        self._positions = {call.block: position for position, call in enumerate(executor.traced.trace.calls)}
        head = rollouts.policy.head.partitions
        self._sizes = [part.size for part in head.parts.values()]
        self._begins = [part.begin for part in head.parts.values()]
        self._decoder = self.view(rollouts.policy.decoder)
        self._head = self.view(head)
        self._calls: range | None = None
        """The present stage's positions in the trace. None without a pipeline."""
        self._hidden: Any = None
        """The output of the latest block so far, on this stage or an earlier one."""

    def sample_next(self, ids: Array, cache: Any, generators: Sequence[np.random.Generator]) -> Choices:
        """See SampleNext in decoding.py."""
        self._poll()
        cache.advance(ids.shape[1])
        noise = draw_noise(generators, self._sizes, self._functions)
        forward = partial(self._run_policy, ids, cache, noise)
        with running_eagerly(records=False), np.errstate(all="ignore"):  # training reports values that are not finite
            result = self._run_stages(forward)
            return choose_tokens(self._share_result(result), noise, self._sizes, self._functions)

    def select_function(self, cell: nn.Cell, view: CellView) -> Callable[..., Any]:
        """See Runner.select_function."""
        function = super().select_function(cell, view)
        if not self.takes_arrays(cell):
            function = partial(_call_upcast, cell, function)
        block = self._blocks.get(id(cell))
        position = None if block is None else self._positions.get(block.path)
        return function if position is None else partial(self._run_block, position, function)

    def read_array(self, tensor: Tensor) -> Array:
        """See Runner.read_array."""
        if self._kernels is None:
            return read_weight(tensor)
        array = to_host(view_tensor(get_storage(tensor)))
        self._kernels.inherit_precision(tensor, array)
        return array

    def _run_policy(self, ids: Array, cache: Any, noise: Noise, is_last: bool) -> Array | None:
        with suppress(StageEnd):
            hidden = self._decoder(self._from_value(ids), cache)
            if is_last:
                last = hidden if ids.shape[1] == 1 else hidden.reshape(*ids.shape, -1)[:, -1]
                scaled = last if self._temperature == 1 else last / self._temperature
                return to_host(_to_value(self._head(scaled, noise)))
        return None

    def _run_stages(self, forward: Callable[[bool], Array | None]) -> Array | None:
        """Run this rank's stages. Only the last of the pipeline returns a result."""
        pipe = self._engine.pipe
        mesh = self._executor.model.mesh
        compute = "fp32" if self._is_on_cpu else self._executor.blocks.precision.compute
        result = None
        for stage, number in zip(self._executor.stages, mesh.virtual_stages, strict=True):
            is_last = number == mesh.stage_count - 1
            received = unpack(pipe.receive(pipe.before, ("input", number, DECODING))) if number else {}
            self._hidden = self._from_value(received[HIDDEN].array) if received else None
            self._calls = stage.calls
            result = call_in_precision(compute, partial(forward, is_last))
            if not is_last:  # a stage may precede all blocks of the policy, and hold only those of a reference
                sent = {} if self._hidden is None else {HIDDEN: _to_value(self._hidden)}
                boundary = pack({name: Variable(value, False) for name, value in sent.items()}, sent)
                pipe.send(pipe.after, ("input", number + 1, DECODING), boundary)
        return result

    def _share_result(self, result: Array | None) -> Array:
        """Pass the last stage's result back through the pipeline, in float64 because it may compress float32."""
        pipe = self._engine.pipe
        mesh = self._executor.model.mesh
        if result is None:
            result = pipe.receive(pipe.after, ("result", mesh.stage, DECODING))
        shared = np.array(result, np.float64)
        if mesh.stage:
            pipe.send(pipe.before, ("result", mesh.stage - 1, DECODING), shared)
        return shared

    def _run_block(self, position: int, function: Callable[..., Any], *inputs: Any) -> Any:
        """Compute a block of this stage. One of an earlier stage returns what this stage has received."""
        if self._calls is not None and position >= self._calls.stop:
            raise StageEnd
        if self._calls is None or position >= self._calls.start:
            self._hidden = _to_contiguous(function(*inputs))
        return self._hidden

    def _add_partitions(self, cell: CellView, *inputs: Any) -> Any:
        tp_group = self._executor.tp_group
        parts = cell.parts
        local = range(*tp_group.get_range(len(parts)))
        terms = {index: _to_value(_to_contiguous(parts[index](*inputs))) for index in local}
        number = zlib.crc32(self._blocks[cell.key].path.encode())
        [total] = all_reduce_terms(tp_group, number, len(parts), [terms])
        return self._from_value(total)

    def _sample_partition(self, cell: CellView, hidden: Any, noise: Noise) -> Any:
        """Return this partition's result in its own slot, and zeros in those of the others."""
        slots = np.zeros((len(self._sizes), 4, len(noise.tokens)), np.float32)
        slots[self._begins.index(cell.begin)] = self._sample_on_host(hidden, cell.weight, noise)
        return slots

    def _sample_on_host(self, hidden: Array, table: Array, noise: Noise) -> Array:
        if self._kernels is None:
            return sample_partition(multiply(hidden, table), noise)
        [logits] = self._kernels.project(hidden, self._kernels.Projection(table))
        result = sample_partition(logits, noise, self._functions)
        result[2] = self._kernels.kernels.softmax(logits)[0]  # the logsumexp that training computes
        return result

    def _sample_on_device(self, cell: Any, hidden: Tensor, noise: Noise) -> Tensor:
        """See `_sample_partition`. The view keeps the cast of a float32 table."""
        dtype = COMPUTE_DTYPES[self._executor.blocks.precision.compute]
        table = vars(cell).get("table")
        if table is None:
            table = convert(read_rows(cell.weight, slice(None), dtype), dtype)
            cell.table = None if has_half_storage(cell.weight) else table
        logits = convert(ABT(convert(hidden, dtype), table))
        found = sample_logits(logits, *mint.unbind(make_tensor(np.stack([noise.buckets, noise.tokens]))))
        index = self._begins.index(cell.begin)
        return mint.nn.functional.pad(found.unsqueeze(0), (0, 0, 0, 0, index, len(self._sizes) - 1 - index))

    def _from_value(self, value: Value) -> Any:
        return to_host(value) if self._is_on_cpu else make_tensor(value)


@contextmanager
def holding_weights(engine: Step, executor: BlockExecutor, policy: Policy) -> Iterator[None]:
    """Gather a stage's weights once, so that the ranks of a weight sharding group can decode independently."""
    executor.model.transfer.flush()
    blocks = executor.blocks.structure.blocks
    names = {item.name for cell in (policy.decoder, policy.head) for item in blocks[id(cell)].parameters}
    with executor.blocks.store.lending(_gather_weights(engine, names)), executor.model.network.evaluating():
        yield


def _gather_weights(engine: Step, wanted: Collection[str]) -> dict[str, Value]:
    """Return copies of the policy's weights. Those of a reference or a teacher only pass through the buffers."""
    gathered: dict[str, Value] = {}
    if (exchange := engine.weight_exchange) is None:
        return gathered
    with engine.serving_weights():
        for run, schedule in enumerate(exchange.sharding.schedules):
            with exchange.running_forward(run):
                for number, window in enumerate(schedule.windows):
                    exchange.enter_window(number)
                    names = {*window.names, *schedule.resident}.intersection(wanted) - gathered.keys()
                    gathered |= copy_weights(exchange.memory.list_lent(names))
    return gathered


def _multiply_groups(cell: Any, *inputs: Any) -> Any:
    """Run a `GroupedLinear` on a device. The view keeps its stacked weights."""
    if "multiply" not in vars(cell):
        cell.multiply = cell.stack_weights() if cell.is_fused else cell.construct
    return cell.multiply(*inputs)


def _call_upcast(cell: nn.Cell, function: Callable[..., Any], *inputs: Any) -> Any:
    return call_upcast(cell, partial(function, *inputs))


def _to_contiguous(output: Any) -> Any:
    """Give an array the order that a transfer would, since NumPy's sums depend on it."""
    return np.ascontiguousarray(output) if isinstance(output, np.ndarray) else output


def _to_value(output: Tensor | Array) -> Value:
    return view_tensor(output) if isinstance(output, Tensor) else output
