"""The two halves of a script's training cell: the loss that the rank differentiates, and the update.

A cell with its own code, for clipping, loss scaling or an average, still runs that code. Its network is replaced by a
`StandIn`, which returns the real loss, and whose gradient is the all-reduced one. comparison.py shows at startup that
this gives the cell's own update, and supervision.py that it continues to.

Dicts count as outputs. Python numbers and arrays that the network returns keep their first values, which the
conformance check reports.

The parameters of a cell's `jit_class` attributes are training state, although `get_parameters` omits them.

One custom gradient covers all weights, because MindSpore compiles one per weight slowly.
"""

import linecache
import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, ParameterTuple, Tensor, nn, ops

from workers.compute.device.arrays import read_tensor
from workers.compute.device.runtime import is_graph_mode
from workers.compute.device.transfer import write
from workers.compute.elastic.gradient_hooks import set_batch_size
from workers.compute.internals.cells import get_children
from workers.compute.rng.dropout import KEY_PREFIX

TEST_FREQUENCY = 30.0
"""Makes the test gradient change noticeably with the weights."""
GRADIENTS = "muster_gradients"
"""The update passes `{GRADIENTS: gradients}` as the first column. Unlike a tuple, a dict allows no tensor operation."""
CALLS, BACKWARD_PASSES, OTHER_INPUTS, OTHER_WEIGHTS = range(4)
"""The entries of `Scratch.counts`."""
STALE_SHIFT = 100.0
"""How far a trial moves the outputs of a call at other weights."""
cast = ops.Cast()
apply = ops.Map()


def flatten_outputs(value: Any) -> tuple[Any, ...]:
    """Return the tensors among a cell's outputs. It also runs compiled."""
    if isinstance(value, Tensor):
        return (value,)
    leaves = ()
    for item in _list_items(value):
        leaves += flatten_outputs(item)
    return leaves


def flatten_results(value: Any) -> tuple[Any, ...]:
    """Return what the callbacks follow: a training cell's tensors, and its numbers and arrays as tensors."""
    if isinstance(value, Tensor):
        return (value,)
    if isinstance(value, (bool, int, float)):  # noqa: UP038 - MindSpore compiles no union
        return (ops.scalar_to_tensor(float(value), ms.float32),)
    if isinstance(value, (np.ndarray, np.generic)):  # noqa: UP038
        return (Tensor(np.array(value, np.float32)),)
    leaves = ()
    for item in _list_items(value):
        leaves += flatten_results(item)
    return leaves


def _list_items(value: Any) -> Any:
    if isinstance(value, dict):
        return tuple(value.values())
    return value if isinstance(value, (tuple, list)) else ()  # noqa: UP038 - MindSpore compiles no union


def rebuild_outputs(template: Any, leaves: Sequence[Any]) -> Any:
    """Return `template` with `leaves` in place of its tensors. It also runs compiled."""
    if isinstance(template, Tensor):
        return leaves[0]
    if not isinstance(template, (tuple, list, dict)):  # noqa: UP038 - MindSpore compiles no union
        return template
    items = ()
    for item in _list_items(template):
        items += (rebuild_outputs(item, leaves),)  # type: ignore[assignment]
        leaves = leaves[len(flatten_outputs(item)) :]
    if isinstance(template, dict):
        return {key: items[index] for index, key in enumerate(template.keys())}
    return items


class ScriptLoss(nn.Cell):  # type: ignore[misc]
    """The sum of the network's outputs, or of the first, with its gradient multiplied by `read_scale()`.

    `full_size` is set for a cell that averages the elements of the first output. Its update always divides by that
    number, so the gradient of a smaller batch is scaled up here.
    """

    is_script_loss = True
    """The script defines how this loss is reduced and scaled, so the rank does not test that."""
    has_nonlinear_backward = False
    """Whether the backward pass is nonlinear, as one that clips is, so that it needs the script's own scale."""

    def __init__(
        self, network: nn.Cell, read_scale: Callable[[], Any] | None, *, sums_all: bool = True, full_size: int = 0
    ) -> None:
        super().__init__(auto_prefix=False)
        self.network = network
        self.read_scale = read_scale
        self.sums_all = sums_all
        self.full_size = full_size
        if network.get_inputs():
            self.set_inputs(*network.get_inputs())

    def __call__(self, *batch: Tensor) -> Any:
        """Graphs use only `construct`."""
        if not (is_graph_mode() or self.has_nonlinear_backward):
            set_batch_size(batch[0].shape[0])
        return super().__call__(*batch)

    def construct(self, *batch: Tensor) -> Any:
        """Return the loss. Unless that is the only output, also return the mean of each, for the callbacks."""
        outputs = flatten_outputs(self.network(*batch))
        total = cast(outputs[0], ms.float32).sum()
        for output in outputs[1:]:
            if self.sums_all and ops.is_floating_point(output):
                total = total + cast(output, ms.float32).sum()
        if self.full_size and outputs[0].size != self.full_size:
            fixed = ops.stop_gradient(total)
            total = fixed + (total - fixed) * (self.full_size / outputs[0].size)
        if self.read_scale is not None:
            fixed = ops.stop_gradient(total)
            total = fixed + (total - fixed) * self.read_scale()
        if len(outputs) == 1 and outputs[0].shape == (1,) * outputs[0].ndim:
            return total
        values = {"loss": total}
        for index in range(len(outputs)):
            values["output_" + str(index)] = ops.stop_gradient(cast(outputs[index], ms.float32).mean())
        return values


@ms.jit_class
class Scratch:
    """What an update and its stand-in exchange with the rank. As no cell owns these parameters, they are not state."""

    def __init__(self, network: nn.Cell, weights: Sequence[Parameter], outputs: Any, columns: Sequence[Tensor]) -> None:
        count = len(flatten_outputs(outputs))
        self.parameters: list[Parameter] = []
        self.watched = tuple(network.get_parameters())
        trainable = (item for item in self.watched if item.requires_grad and item.is_floating_point())
        self.tested = tuple({id(item): item for item in (*weights, *trainable)}.values())
        """The parameters on which the test function depends. The cell may differentiate more than it optimizes."""
        self.is_updating = False
        """Whether the update is running or being compiled. Any other caller of the stand-in gets the network."""
        self.test: Parameter | None = None
        """If set, a test function replaces the network. It has the amplitude of each output's gradient."""
        self.observe: Callable[[tuple[Any, ...]], None] | None = None
        """If set, it gets the columns after the first in each call. It cannot be compiled."""
        self.values = self._create(np.ones(count, np.float32))
        """The mean of each output of the network."""
        self.spread = self._create(np.zeros((), np.float32))
        """Unless it is 0, the elements of an output differ from their mean, and a call at other weights differs too."""
        self.columns = tuple(map(self._create, columns))
        """What the cell gets after the first column. It may only pass them on, so they need not be the step's."""
        self.originals = tuple(map(self._create, columns))
        """What the network must get."""
        self.sums = self._create(np.zeros(len(self.watched), np.float32))
        """Of each parameter of the network, when the update began."""
        self.counts = self._create(np.zeros(4, np.float32))
        self.output_gradients = self._create(np.zeros(2 * count + 1, np.float32))
        """The mean of the gradient of each output, followed by its correlation with `create_ramp`.

        The last element is 0, unless the gradient was taken at other weights.
        """
        self.communicated = self._create(np.zeros(2, np.float32))
        """The sum of all inputs of collectives, and the sum of their means, in which a small tensor counts as much."""

    def expect_shapes(self, shapes: Sequence[tuple[int, ...]]) -> None:
        """Accept a cell that gives the columns these shapes before it calls its network."""
        pairs = zip(self.columns, shapes, strict=True)
        self.originals = tuple(self._create(column.reshape(shape)) for column, shape in pairs)

    def set_samples(self, columns: Sequence[Tensor], spread: float) -> None:
        """Give the cell other columns, and other elements of its network's outputs."""
        for target, source in zip((*self.columns, *self.originals), 2 * [*columns], strict=True):
            write(target, read_tensor(source).reshape(target.shape))
        write(self.spread, np.array(spread, np.float32))

    def _create(self, values: Any) -> Parameter:
        tensor = Tensor(values.asnumpy().copy(), values.dtype) if isinstance(values, Tensor) else Tensor(values)
        self.parameters.append(Parameter(tensor, f"muster_scratch_{len(self.parameters)}", requires_grad=False))
        return self.parameters[-1]


class Inject(nn.Cell):  # type: ignore[misc]
    """Zeros, the first of which has the given gradients. A product of weights and gradients could be NaN.

    One call covers all weights, because compiling a `bprop` for each takes most of a minute for GoogLeNet.
    """

    def construct(self, like: Tensor, weights: tuple[Tensor, ...], gradients: tuple[Tensor, ...]) -> Tensor:
        """Return zeros. The compiler would replace a constant, and lose `bprop` with it. It drops unused inputs."""
        return ops.depend(like * 0, (weights, gradients))

    def bprop(self, like: Tensor, weights: Any, gradients: Any, output: Tensor, d_output: Tensor) -> Any:
        """Return `gradients`, scaled as the loss is. MindSpore misreads a result that begins with a tuple."""
        return like, apply(ops.partial(_scale, d_output[0]), weights, gradients), gradients


def _scale(factor: Tensor, weight: Tensor, gradient: Tensor) -> Tensor:
    return cast(gradient * factor, weight.dtype)


def sum_elements(tensor: Tensor) -> Tensor:
    """Return a tensor's sum in float32."""
    return cast(tensor, ms.float32).sum()


def record_weights(scratch: Scratch) -> Tensor:
    """Record the weights with which an update begins."""
    return ops.assign(scratch.sums, ops.stack(apply(sum_elements, scratch.watched)))


def _count_changes(before: Tensor, after: Any) -> Tensor:
    """Return the number of elements that differ, except those that were NaN. It is 1 for another shape."""
    if not isinstance(after, Tensor) or before.shape != after.shape:
        return ops.ones((), ms.float32)
    old = cast(before, ms.float32)
    return ops.stop_gradient(
        sum_elements(ops.logical_and(old != cast(after, ms.float32), ops.logical_not(ops.isnan(old))))
    )


def _create_recorder(scratch: Scratch) -> Callable[[Tensor], Tensor]:
    """Return the identity, whose backward pass is counted in `scratch`."""
    one_pass = Tensor(np.eye(4, dtype=np.float32)[BACKWARD_PASSES])

    def record(gradient: Tensor) -> Tensor:
        ops.assign_add(scratch.counts, ops.depend(one_pass, gradient))
        ops.assign(scratch.output_gradients, gradient)
        return gradient

    return ops.InsertGradientOf(record)  # type: ignore[no-any-return]


def _compute_test_term(phase: Tensor, weight: Tensor) -> Tensor:
    return ops.sin(cast(weight, ms.float32) * TEST_FREQUENCY + phase).sum() / TEST_FREQUENCY


def compute_phase(batch: Sequence[Tensor]) -> Tensor:
    """Return a number that depends on each column, and on their order."""
    phase = ops.zeros((), ms.float32)
    for index in range(len(batch)):
        phase = phase + ops.sin(cast(batch[index], ms.float32) + index).mean() * (100 + 10 * index)
    return phase


class StandIn(nn.Cell):  # type: ignore[misc]
    """Takes the network's place in the training cell, and is the network for any caller but the update.

    For the update, it returns `scratch.values` in the shapes of `outputs`, and records in `scratch` how it is used.
    """

    def __init__(self, network: nn.Cell, weights: Sequence[Parameter], outputs: Any, scratch: Scratch) -> None:
        super().__init__(auto_prefix=False)
        self.muster_weights = ParameterTuple(weights)  # first, or a weight's name could be the network's attribute
        self.muster_network = network
        self.muster_outputs = outputs
        self.muster_scratch = scratch
        self.muster_inject = Inject()
        self.muster_record = _create_recorder(scratch)

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            if name.startswith("_") or "muster_network" not in get_children(self):
                raise
        return getattr(self.muster_network, name)

    def muster_compute(self, inputs: tuple[Any, ...]) -> Any:
        """See the class, and `create_stand_in`."""
        scratch = self.muster_scratch
        like = cast(ops.isnan(ops.concat((scratch.values, scratch.values, scratch.values[:1]))), ms.float32)
        if scratch.test is not None:
            term = ops.addn(apply(ops.partial(_compute_test_term, compute_phase(inputs)), scratch.tested))
            return self.muster_fill((term - ops.stop_gradient(term)) * scratch.test, None)
        if isinstance(inputs[0], dict):
            if scratch.observe is not None:
                scratch.observe(inputs[1:])
            changes = self.muster_count(0, inputs[1:])
            # It is 1, but another node in each call. The compiler would otherwise count equal backward passes once.
            one = ops.stop_gradient(cast(changes >= 0, ms.float32))
            zeros = self.muster_inject(like, self.muster_weights, inputs[0][GRADIENTS])
            return self.muster_fill(self.muster_record(zeros) * one, ops.stop_gradient(cast(changes > 0, ms.float32)))
        if scratch.is_updating:
            return self.muster_fill(ops.depend(like * 0, self.muster_count(1, inputs[1:])), None)
        return self.muster_network(*inputs)

    def muster_count(self, changes: int, columns: tuple[Any, ...]) -> Tensor:
        """Count a call, and what differs from the rank's own call of the network. Return how many weights do."""
        scratch = self.muster_scratch
        one = ops.ones((), ms.float32)
        inputs = one * changes
        for index in range(len(columns)):
            inputs = inputs + _count_changes(scratch.originals[index], columns[index])
        weights = _count_changes(scratch.sums, ops.stop_gradient(ops.stack(apply(sum_elements, scratch.watched))))
        # Reading the counts here could make a cycle in the graph, and an unused assignment could be dropped.
        return ops.depend(weights, ops.assign_add(scratch.counts, ops.stack((one, one * 0, inputs, weights))))

    def muster_fill(self, zeros: Tensor, is_stale: Tensor | None) -> Any:
        """Return the outputs. The gradient of `zeros` is what `Scratch.output_gradients` describes.

        `is_stale` is 1 if the cell has changed the weights, so that the network would return other values.
        """
        scratch = self.muster_scratch
        likes = flatten_outputs(self.muster_outputs)
        leaves = ()
        for index in range(len(likes)):
            like = likes[index]
            leaf = scratch.values[index] + zeros[index] / like.size
            if is_stale is not None:
                leaf = leaf + is_stale * (zeros[2 * len(likes)] / like.size + scratch.spread * STALE_SHIFT)
            if like.size > 1:
                amplitude = scratch.spread * (1000.0 if like.dtype == ms.float32 else 8.0)  # rounding keeps the mean
                leaf = leaf + (amplitude + zeros[len(likes) + index] / like.size) * create_ramp(like)
            leaves += (cast(ops.broadcast_to(leaf, like.shape), like.dtype),)  # type: ignore[assignment]
        return rebuild_outputs(self.muster_outputs, leaves)


def create_ramp(like: Tensor) -> Tensor:
    """Return a tensor of the same shape whose elements rise from -1 to 1."""
    return (cast(ops.arange(like.size), ms.float32) * (2 / (like.size - 1)) - 1).reshape(like.shape)


def create_stand_in(network: nn.Cell, weights: Sequence[Parameter], outputs: Any, batch: Sequence[Tensor]) -> StandIn:
    """Return a stand-in with one argument per column, since a graph cannot differentiate `construct(*inputs)`."""
    names = "".join(f"column_{index}, " for index in range(len(batch)))
    lines = [f"def construct(self, {names}):\n", f"    return self.muster_compute(({names}))\n"]
    file = os.devnull  # the compiler logs an error for each node whose file does not exist
    linecache.cache[file] = 0, None, lines, file  # it reads the source from here
    members = {"__name__": __name__}
    exec(compile("".join(lines), file, "exec"), members)  # noqa: S102 - no user's text is in it
    kind = type("StandIn", (StandIn,), {"construct": members["construct"]})
    return kind(network, weights, outputs, Scratch(network, weights, outputs, batch[1:]))  # type: ignore[no-any-return]


class CellUpdate(nn.Optimizer):  # type: ignore[misc]
    """Updates the weights by running the training cell, whose network is a `StandIn` with this `scratch`.

    `outputs` holds a zero, and then the means of the cell's outputs in the last update, such as its overflow flag.
    """

    def __init__(self, cell: nn.Cell, weights: Sequence[Parameter], scratch: Scratch, output_count: int) -> None:
        super().__init__(0.0, list(weights))
        for name in ("learning_rate", "global_step"):  # the script's own optimizer keeps these names
            getattr(self, name).name = f"muster_{name}"
        self.cell = cell
        self.scratch = scratch
        self.outputs = Parameter(ops.zeros(output_count + 1, ms.float32), "muster_outputs", requires_grad=False)

    def get_parameters(self, expand: bool = True) -> Iterator[Parameter]:
        """Leave out the keys of the network's dropout, which are no state of the update."""
        return (item for item in super().get_parameters(expand) if not item.name.startswith(KEY_PREFIX))

    def construct(self, gradients: tuple[Tensor, ...]) -> Tensor:
        """Apply unscaled gradients."""
        scratch = self.scratch
        zero = ops.zeros((), ms.float32)
        ops.assign(scratch.counts, ops.zeros_like(scratch.counts))
        ops.assign(scratch.communicated, ops.zeros_like(scratch.communicated))
        record_weights(scratch)
        means = (zero,)  # MindSpore cannot stack nothing
        for output in flatten_results(self.cell({GRADIENTS: gradients}, *scratch.columns)):
            means += (cast(output, ms.float32).mean(),)  # type: ignore[assignment]
        return ops.assign(self.outputs, ops.stack(means))
