"""The comparison of single blocks on their recorded inputs, for a model whose whole pass is too expensive.

The user's code between the blocks runs as usual, because arguments such as an attention mask may have another form on
the CPU. Every block returns NaNs of the recorded shapes. A chosen one is first run and differentiated on the job's
arguments and output gradients, while only its own weights are in memory.

NaNs also stand for the weights that are not loaded, so that a missed dependency gives no result instead of a wrong one.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any
from unittest.mock import patch

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops

from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Work
from workers.compute.device.arrays import is_floating
from workers.conformance.process import describe_error
from workers.conformance.recordings import (
    BlockGradient,
    BlockRecord,
    HeadRecord,
    Outline,
    RankRecording,
    StoredArray,
    Unchecked,
    sketch,
)
from workers.conformance.reference.batches import Names
from workers.conformance.reference.block_results import Difference, JobResult, Results, compare_results
from workers.conformance.reference.findings import Change, Tolerance, select_tolerance
from workers.conformance.reference.heads import ChangeLogits, PlainHead
from workers.conformance.reference.loss import bind_network, weigh_loss
from workers.conformance.reference.passes import JobPass, ReferenceRunner
from workers.conformance.samples import unpack_columns
from workers.numerics.state import Array

LOSS = "<loss>"
CONTAINERS: Mapping[str, type] = {"tuple": tuple, "list": list, "dict": dict}
Read = Callable[[StoredArray], Array]


class BlockComparison:
    """The blocks of the pass `job`. After `run`, each chosen one is in `agreeing` or in `omitted`."""

    def __init__(self, runner: ReferenceRunner, job: JobPass, parts: Sequence[RankRecording], work: Work) -> None:
        selection = parts[0].selection
        assert selection is not None
        self._runner = runner
        self._network = runner.network
        self._job = job
        self._work = work
        self._selection = selection
        self._is_weighted = any(part.reads_weight for part in parts)
        self._paths = {cell: path for path, cell in reversed(self._network.cells)}
        self._calls = defaultdict[str, deque[tuple[BlockRecord, Read]]](deque)
        self._gradients = defaultdict[tuple[int, ...], dict[int, BlockGradient]](dict)
        self._join(parts)
        self._head_outputs: dict[str, deque[Tensor]] | None = None
        """While a block runs, what its output heads return, by path."""
        self.call_count = sum(map(len, self._calls.values()))
        self.pass_cost = Reason(*selection.pass_cost)
        self.agreeing: list[str] = []
        self.heads: list[HeadRecord] = []
        self.omitted: dict[str, Reason] = {}
        self._on_progress: Callable[[], None] = lambda: None

    def run(self, names: Names, on_progress: Callable[[], None]) -> Reason | None:
        """Run the code between the blocks, and return the first difference. `on_progress` follows each chosen block."""
        self._on_progress = on_progress
        try:
            with patch.object(nn.Cell, "__call__", _as_method(partial(self._dispatch, nn.Cell.__call__))):
                self._run_network(names)
            cause: Exception = Unchecked(Reason.of("conformance_other_calls"))
        except Difference as difference:
            return difference.reason
        except Exception as error:  # noqa: BLE001 - user code may raise anything, especially on NaNs
            cause = error
        if pending := self.list_pending():
            self.omitted |= dict.fromkeys(pending, describe_error(cause, self._work))
        return None

    def list_pending(self) -> list[str]:
        """Return the chosen blocks whose comparison has not ended."""
        return [path for path in self._selection.parameters if path not in (*self.agreeing, *self.omitted)]

    def _join(self, parts: Sequence[RankRecording]) -> None:
        """Collect the calls of all pipeline stages, and the gradients of all tensor-parallel partitions."""
        calls: list[tuple[BlockRecord, Read]] = []
        for part, recorded in enumerate(parts):
            for item in (each for step in recorded.steps if step.step == self._job.step for each in step.passes):
                calls += [(record, partial(self._read, part, item.start)) for record in item.blocks]
                for gradient in item.block_gradients:
                    self._gradients[gradient.position][gradient.parameter] = gradient
        for record, read in sorted(calls, key=lambda call: call[0].call):
            self._calls[record.block].append((record, read))

    def _read(self, part: int, offset: int, stored: StoredArray) -> Array:
        """Return a recorded array in the type in which the reference computes."""
        array = np.empty(stored.shape, stored.dtype)
        self._runner.read_into(array, part, offset + stored.start)
        return array.astype(self._select_type(stored.dtype), copy=False)

    def _select_type(self, name: str) -> np.dtype[Any]:
        dtype = np.dtype(name)
        is_autocast = is_floating(dtype) and dtype.itemsize == 2 and self._work.precision.compute != "fp32"
        return np.dtype(np.float32) if is_autocast else dtype

    def _run_network(self, names: Names) -> None:
        program = self._network.program
        batch = self._runner.survey.batches[self._job.step, self._job.micro_batch]
        columns = [*map(ms.from_numpy, unpack_columns(batch.columns))]
        inputs = columns if program.loss is None else columns[:-1]
        self._network.draws.begin((), ())
        outputs = bind_network(program.network, names, len(inputs), is_graph=False)(*inputs)
        if (loss := program.loss) is not None:

            def compute_loss(*arguments: Any) -> tuple[Tensor, ...]:
                return weigh_loss(loss(*arguments), len(batch.ids), self._is_weighted)[:2]

            self._call_block(LOSS, compute_loss, (outputs, columns[-1]), {})

    def _dispatch(self, call: Callable[..., Any], cell: nn.Cell, /, *args: Any, **kwargs: Any) -> Any:
        path = self._paths.get(cell, "")
        if self._head_outputs is None and self._calls.get(path):
            return self._call_block(path, partial(call, cell), args, kwargs)
        if self._head_outputs is not None and path in self._head_outputs:
            return self._head_outputs[path].popleft()
        return call(cell, *args, **kwargs)

    def _call_block(self, path: str, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        record, read = self._calls[path].popleft()
        if record.arguments is not None and path in self.list_pending():
            try:
                self._compare_block(record, read, function, (args, kwargs))
                self.agreeing.append(path)
            except Difference as difference:
                raise Difference(
                    Reason.of(Code.CONFORMANCE_IN_BLOCK, name=path, difference=difference.reason)
                ) from None
            except Exception as error:  # noqa: BLE001 - user code may raise anything
                self.omitted[path] = describe_error(error, self._work)
            self._on_progress()
        types = ((item.shape, self._select_type(item.dtype)) for item in record.outputs)
        blanks = [np.full(shape, np.nan if is_floating(dtype) else 0, dtype) for shape, dtype in types]
        return _build(record.result, [*map(ms.from_numpy, blanks)])

    def _compare_block(self, record: BlockRecord, read: Read, function: Callable[..., Any], arguments: Any) -> None:
        """Raises Difference or Unchecked."""
        self._runner.hold(self._selection.parameters[record.block])
        draws = [item for item in self._job.draws if _is_within(item.position, record.call)]
        compute = partial(self._compute_block, record, read, function, arguments)
        try:
            compare_results(dict(self._list_job_results(record, read)), compute, self._get_tolerance)
        except Difference:
            if not self._network.draws.is_exact(draws, is_graph=False):
                raise Unchecked(Reason.of("conformance_not_replayable")) from None
            raise
        for head in record.heads:
            self._compare_head(head, read)
        self.heads += record.heads

    def _get_tolerance(self) -> Tolerance:
        return select_tolerance(self._work, is_half=self._network.is_half)

    def _list_trained(self, record: BlockRecord) -> list[int]:
        has_backward = not record.heads and any(item.gradient for item in record.outputs)
        return [x for x in self._selection.parameters[record.block] if has_backward and x in self._selection.trained]

    def _list_job_results(self, record: BlockRecord, read: Read) -> Iterator[tuple[Hashable, JobResult]]:
        """Yield the outputs, and then the gradients. A residual connection may join tensors of the same shape."""
        inputs = {item.values.shape: item.values for item in reversed(record.inputs) if "float" in item.values.dtype}
        gradients = {item.shape: item.gradient for item in reversed(record.outputs) if item.gradient}
        for number, output in enumerate(record.outputs):
            if output.values is not None:
                what = Reason.of("conformance_block_output", number=number + 1)
                passed_on = sketch(read(inputs[output.shape])) if output.shape in inputs else 0.0
                yield ("output", number), JobResult(what, _unpack(output.values), passed_on)
        for number, item in enumerate(record.inputs):
            if item.gradient is not None:
                what = Reason.of("conformance_input_gradient", number=number + 1)
                passed_on = sketch(read(gradients[item.values.shape])) if item.values.shape in gradients else 0.0
                yield ("input", number), JobResult(what, _unpack(item.gradient), passed_on, is_gradient=True)
        for number, head in enumerate(record.heads):
            if head.gradient is not None:
                what = Reason.of("conformance_head_gradient", name=head.block)
                yield ("head", number), JobResult(what, sketch(read(head.gradient)), is_gradient=True)
        recorded = self._gradients[record.call,]
        for index in reversed(self._list_trained(record)):
            values = _unpack(recorded[index].values) if index in recorded else sketch(np.zeros(0))
            yield ("weight", index), self._describe_weight(index, values)

    def _describe_weight(self, index: int, values: Array) -> JobResult:
        what = Reason.of("conformance_gradient", name=self._network.names[index])
        return JobResult(what, values, is_gradient=True, is_weight=True)

    def _compute_block(
        self, record: BlockRecord, read: Read, function: Callable[..., Any], arguments: Any, change: Change | None
    ) -> Results:
        """Return the sketches of a block's results. Its output heads return what they returned in the job."""
        self._runner.load_weights(self._job, change)
        inputs = [read(item.values) for item in record.inputs]
        head_outputs = [read(head.outputs) for head in record.heads]
        has_weights = bool(self._selection.parameters[record.block])  # their perturbation stands for all rounding
        if change is not None and not has_weights:
            for number, array in enumerate(inputs, 1):
                change(-number, array)
        tensors: dict[Hashable, Tensor] = {("input", at): ms.from_numpy(array) for at, array in enumerate(inputs)}
        tensors |= {("head", at): ms.from_numpy(array) for at, array in enumerate(head_outputs)}
        wanted = [("input", at) for at, item in enumerate(record.inputs) if item.gradient]
        wanted += [("head", at) for at, item in enumerate(record.heads) if item.gradient]
        leaves: dict[Hashable, Parameter] = {key: Parameter(tensors[key], f"{key[0]}_{key[1]}") for key in wanted}
        parameters = self._network.parameters
        weights: dict[Hashable, Parameter] = {("weight", x): parameters[x] for x in self._list_trained(record)}
        outputs: list[Tensor] = []

        def project(*gradients: Tensor) -> Any:
            given = tensors | {key: leaf * 1 for key, leaf in leaves.items()}  # a leaf cannot be assigned to
            outputs.extend(self._run_block(record, function, arguments, given))
            seeded = (tensor for tensor, item in zip(outputs, record.outputs, strict=True) if item.gradient)
            return sum((x * gradient.reshape(x.shape)).sum() for x, gradient in zip(seeded, gradients, strict=True))

        seeds = [ms.from_numpy(read(item.gradient)) for item in record.outputs if item.gradient]
        variables = {**leaves, **weights} if seeds else {}
        gradients = ms.grad(project, None, [*variables.values()])(*seeds) if variables else ()
        if not variables:
            project(*seeds)
        results: dict[Hashable, Array] = {key: _sketch(x) for key, x in zip(variables, gradients, strict=True)}
        return results | {("output", at): _sketch(x) for at, x in enumerate(outputs) if record.outputs[at].values}

    def _run_block(
        self, record: BlockRecord, function: Callable[..., Any], arguments: Any, given: Mapping[Hashable, Tensor]
    ) -> list[Tensor]:
        assert record.arguments is not None
        args, kwargs = _substitute(arguments, record.arguments, [given["input", x] for x in range(len(record.inputs))])
        draws = (item for item in self._job.draws if _is_within(item.position, record.call))
        segments = (item for item in self._job.segments if _is_within(item.position, record.call))
        self._network.draws.begin(draws, segments)
        self._head_outputs = defaultdict(deque)
        for number, head in enumerate(record.heads):
            self._head_outputs[head.block].append(given["head", number])
        try:
            outputs = [*_list_tensors(function(*args, **kwargs))]
        finally:
            self._head_outputs = None
        if [item.size for item in outputs] != [np.prod(item.shape) for item in record.outputs]:
            raise Unchecked(Reason.of("conformance_other_calls"))
        return outputs

    def _compare_head(self, head: HeadRecord, read: Read) -> None:
        """Raises Difference or Unchecked."""
        if not head.tokens:
            return
        self._runner.load_weights(self._job)
        indices = {id(item): index for index, item in enumerate(self._network.parameters)}
        tables = [indices[id(part.weight)] for part in dict(self._network.cells)[head.block].parts.values()]
        outputs = read(head.outputs)
        gradient = np.zeros_like(outputs) if head.gradient is None else read(head.gradient)
        values = [*map(self._network.get_values, tables)]
        plain = PlainHead(values, read(head.hidden), read(head.labels), outputs, gradient)
        recorded = self._gradients[head.position]

        def compute(change: Change | None) -> Results:
            change_logits: ChangeLogits = partial(change, 0) if change else lambda logits: None
            found, hidden_gradient = plain.compute_tokens(head.tokens, change_logits)
            results: dict[Hashable, Array] = {"outputs": found, "hidden": sketch(hidden_gradient)}
            for index, item in recorded.items():
                results[index] = sketch(plain.compute_table_gradient(tables.index(index), item.rows, change_logits))
            return results

        own = outputs[head.tokens]
        job: dict[Hashable, JobResult] = {
            "outputs": JobResult(Reason.of("conformance_head_output", name=head.block), own, own[:, -1:])
        }
        if head.hidden_gradient is not None:
            what = Reason.of("conformance_head_input", name=head.block)
            job["hidden"] = JobResult(what, _unpack(head.hidden_gradient), is_gradient=True)
        job |= {index: self._describe_weight(index, _unpack(item.values)) for index, item in recorded.items()}
        compare_results(job, compute, self._get_tolerance)


def _as_method(function: Callable[..., Any]) -> Callable[..., Any]:
    return lambda cell, /, *args, **kwargs: function(cell, *args, **kwargs)


def _is_within(position: Sequence[int], call: int) -> bool:
    """Return whether random numbers were drawn by a call, and not by the code before it."""
    return len(position) > 1 and position[0] == call


def _build(outline: Outline, tensors: Sequence[Tensor]) -> Any:
    """Return a value with this structure."""
    if outline.kind not in CONTAINERS:
        return tensors[int(outline.value or 0)] if outline.kind == "tensor" else outline.value
    items = [_build(child, tensors) for child in outline.children]
    return dict(zip(outline.keys, items, strict=True)) if outline.kind == "dict" else CONTAINERS[outline.kind](items)


def _substitute(value: Any, job: Outline, tensors: Sequence[Tensor]) -> Any:
    """Return arguments with the job's tensors and constants. One that has another form on the CPU is kept."""
    if job.kind == "tensor" and isinstance(value, Tensor):
        recorded = _build(job, tensors)
        if (recorded.shape, recorded.is_floating_point()) != (value.shape, value.is_floating_point()):
            raise Unchecked(Reason.of("conformance_other_calls"))
        return recorded
    if job.kind == "constant":
        return job.value if type(value) is type(job.value) else value
    if job.kind not in CONTAINERS or not isinstance(value, CONTAINERS[job.kind]):
        return value
    given: Any = value
    keys = job.keys if job.kind == "dict" else range(len(job.children))
    if len(given) != len(keys) or (job.kind == "dict" and given.keys() != set(keys)):
        raise Unchecked(Reason.of("conformance_other_calls"))
    items = {key: _substitute(given[key], child, tensors) for key, child in zip(keys, job.children, strict=True)}
    return items if job.kind == "dict" else CONTAINERS[job.kind](items.values())


def _list_tensors(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, tuple | list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _list_tensors(item)


def _sketch(tensor: Tensor) -> Array:
    return sketch(ops.stop_gradient(tensor).asnumpy()).astype(np.float64)


def _unpack(values: bytes) -> Array:
    return np.frombuffer(values, np.float32).astype(np.float64)
