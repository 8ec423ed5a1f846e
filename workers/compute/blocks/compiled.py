"""Graph compilation of blocks (layers). Structurally identical blocks share one graph per input signature.

A graph refers to the parameters of the first such block, the template. To run another block, the template's parameters
alias that block's memory. MindSpore keeps the first run's addresses in some graphs, so for those graphs each block's
weights are copied to staging tensors instead.

Graphs return flat tuples. On the tape, a `None` among the outputs raises, and a dict silently gives zero gradients.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from mindspore import Parameter, Tensor, ops

from workers.common.messages.reason import Reason
from workers.compute.blocks.fallback import sample_outputs
from workers.compute.blocks.memory import generate_values
from workers.compute.blocks.structure import Block
from workers.compute.blocks.tape import Tape, Variable
from workers.compute.blocks.trees import Tree, flatten
from workers.compute.blocks.upcasting import UpcastBuffers
from workers.compute.cells.loss_reader import detach_further
from workers.compute.cells.parameters import needs_gradient
from workers.compute.device.arrays import (
    DeviceArray,
    Value,
    are_equal,
    digest_arrays,
    is_floating,
    make_tensor,
    read_tensor,
    to_device,
    view_tensor,
)
from workers.compute.device.runtime import is_cpu_target
from workers.compute.engine.side_effects import has_changed, take_snapshot
from workers.compute.internals import autograd
from workers.compute.internals.compiler import try_export
from workers.compute.internals.runtime import share_memory
from workers.compute.optimizers.memory import allocate_like
from workers.compute.rng.graph_checks import refuse_hidden, refuse_random
from workers.compute.rng.graph_summary import GraphSummary, summarize_graph
from workers.compute.tensor_parallel.vocabulary import TablePartition
from workers.numerics.state import Array

Builder = Callable[[Any], Any]


class CompiledBlock:
    """One kind of block, compiled for the arguments `tree` and `inputs`. `known` has all parameters by name."""

    def __init__(  # noqa: PLR0913
        self,
        template: Block,
        tree: Tree,
        inputs: Sequence[Variable],
        known: Mapping[str, Parameter],
        buffers: UpcastBuffers | None = None,
        *,
        is_loss: bool = False,
    ) -> None:
        self._is_loss = is_loss
        self.records = autograd.is_recording()
        # With a Parameter among its arguments, the runtime looks up the addresses of all weights in every run.
        self._marker = Parameter(Tensor([0.0]), "muster_marker", requires_grad=False)
        self._compile(template, tree, inputs, known)
        graph = self._inspect(template, known)
        has_branches = graph.has_branches
        self.has_branches = has_branches
        self._buffers = buffers or UpcastBuffers()
        self.assigned: Collection[int] = ()
        """The positions of the inputs whose items the block assigns. The graph changes only its own copy."""
        self._parameters = [known[name] for name in graph.parameters if name in known]
        self._written = [item.name in graph.written for item in self._parameters]
        positions = {item.name: position for position, item in enumerate(template.parameters)}
        self._positions = [positions.get(item.name) for item in self._parameters]
        self._staging: list[Value] | None = None
        self.first_outputs: list[Array] = []
        """Samples of the outputs for the template's weights and `inputs`."""
        # The test suite covers Muster's own vocabulary layers on CPUs, and their logits take long to compute.
        is_tested = isinstance(template.function, TablePartition) and is_cpu_target()
        with self._buffers.binding(self._parameters, self._written):
            can_rebind = not has_branches and (is_tested or self._supports_rebinding(inputs))
            if not can_rebind:
                self._staging = [allocate_like(item) for item in self._parameters]
                if not has_branches:  # the graph has kept the addresses that `_supports_rebinding` gave it
                    self._compile(template, tree, inputs, known)
            if has_branches or not self._parameters:
                self._run_once(inputs)

    def reads(self, parameter: Parameter) -> bool:
        """Return whether the graph reads a parameter that no block registers."""
        return any(item is parameter for item in self._parameters)

    def select_parameters(self, block: Block) -> list[Parameter]:
        """Return the parameters that the graph reads when it runs as `block`."""
        pairs = zip(self._parameters, self._positions, strict=True)
        return [item if position is None else block.parameters[position] for item, position in pairs]

    def select_written(self, block: Block) -> list[Parameter]:
        """Return the parameters that the graph may write when it runs as `block`."""
        return [
            item for item, is_written in zip(self.select_parameters(block), self._written, strict=True) if is_written
        ]

    def run(self, block: Block, inputs: Sequence[Variable], tape: Tape) -> tuple[list[Variable], Tree]:
        """Run the forward pass with the weights of `block`, and record the backward pass."""
        sources = self.select_parameters(block)
        leaves = [item.make_leaf() for item in inputs]
        with self._bound(sources):
            tensors = self._graph(*leaves, self._marker)
            outputs = [Variable(self._buffers.read_output(item), autograd.is_recording()) for item in tensors]
        tape.note_uses(item.name for item in sources)
        pairs = (*zip(inputs, leaves, strict=True), *zip(sources, self._parameters, strict=True))
        if autograd.is_recording():
            tape.record(tensors, outputs, pairs, lambda: self._bound(sources))
        return outputs, self._output_tree

    def sample_outputs(self, block: Block, inputs: Sequence[Variable]) -> tuple[list[Array], bool]:
        """Run the forward pass of `block` outside any tape. Return output samples, and whether it keeps its inputs."""
        copies = copy_inputs(inputs)
        with self._bound(self.select_parameters(block)):
            outputs = sample_outputs(self._graph(*(item.make_leaf() for item in copies), self._marker))
        return outputs, all(are_equal(copy.array, item.array) for copy, item in zip(copies, inputs, strict=True))

    @contextmanager
    def _bound(self, sources: Sequence[Parameter]) -> Iterator[None]:
        """Give the template's parameters the values of `sources`."""
        with self._buffers.binding(sources, self._written), self._sharing(sources):
            yield

    @contextmanager
    def _sharing(self, sources: Sequence[Parameter]) -> Iterator[None]:
        if self._staging is None:
            with self._aliasing([share_memory(item) for item in sources]):
                yield
            return
        for staged, source in zip(self._staging, sources, strict=True):
            staged[...] = view_tensor(source)
        with self._aliasing([make_tensor(staged) for staged in self._staging]):
            yield
        for staged, source, is_written in zip(self._staging, sources, self._written, strict=True):
            if isinstance(staged, DeviceArray):  # a comparison would wait for the device
                is_updated = is_written or self.has_branches or len(staged.shape) <= 1
            else:
                is_updated = has_changed(view_tensor(source), take_snapshot(staged))
            if is_updated:  # a buffer
                view_tensor(source)[...] = staged

    @contextmanager
    def _aliasing(self, memories: Sequence[Tensor]) -> Iterator[None]:
        with autograd.rebinding(self._parameters, memories), _tracking_trained(self._parameters):
            yield

    def _compile(self, template: Block, tree: Tree, inputs: Sequence[Variable], known: Mapping[str, Parameter]) -> None:
        described: list[Any] = [("tensor",)]
        gradients = [item.requires_grad for item in inputs]
        function = _make_function(template.function, tree, gradients, described, self._is_loss)
        with _tracking_trained(known.values()):
            self._graph = autograd.Graph(function, [*(item.make_leaf() for item in inputs), self._marker])
        self._output_tree = flatten(_make_example(described[-1]))[1]

    def _run_once(self, inputs: Sequence[Variable]) -> None:
        """Raise the errors of the first run, in which MindSpore selects kernels and builds the backward graph."""
        for staged, item in zip(self._staging or (), self._parameters, strict=True):
            staged[...] = view_tensor(item)
        with self._aliasing([make_tensor(staged) for staged in self._staging or ()]):
            self.first_outputs = sample_outputs(self._graph(*(item.make_leaf() for item in inputs), self._marker))

    def _supports_rebinding(self, inputs: Sequence[Variable]) -> bool:
        """Run on generated weights and then on the template's, and return whether the results follow the change."""
        template_values = [read_tensor(item) for item in self._parameters]
        generated = [generate_values(x.shape, x.dtype, -1) if is_floating(x.dtype) else x // 2 for x in template_values]
        digests: set[bytes] = set()
        trials = (generated, template_values) if template_values else ()
        for values in trials:
            # Batch normalization writes vectors that the graph does not show as written.
            pairs = zip(values, self._written, strict=True)
            arrays = [to_device(x.copy() if x.ndim <= 1 or is_written else x) for x, is_written in pairs]
            with self._aliasing([make_tensor(array) for array in arrays]):
                outputs = self._graph(*(x.make_leaf() for x in inputs), self._marker)
                digests.add(digest_arrays([*map(view_tensor, outputs)]))
                self.first_outputs = sample_outputs(outputs)
            for array, value in zip(arrays, values, strict=True):
                if array is not value:  # an advanced RNG key in stale memory would change the results too
                    array[...] = value
        return len(digests) != 1

    def _inspect(self, template: Block, known: Mapping[str, Parameter]) -> GraphSummary:
        """Return a summary of the graph. Raise ProgramError if it has hidden state."""
        what = Reason.of("who_both")
        proto = self._graph.serialize("anf_ir")
        graph = summarize_graph(proto)
        branches = try_export(lambda: self._graph.serialize("mind_ir")) if graph.has_branches else None
        refuse_random(what, proto + (branches or b""), template.cells[:1])
        refuse_hidden(what, proto, known)
        return graph


def copy_inputs(inputs: Sequence[Variable]) -> list[Variable]:
    """Return the inputs of a discarded run. An operator such as `add_` would change those of the real one."""
    return [Variable(item.array.copy(), item.requires_grad) for item in inputs]


@contextmanager
def _tracking_trained(parameters: Iterable[Parameter]) -> Iterator[None]:
    """Hide from a graph that the trace tracks frozen parameters."""
    frozen = [autograd.track(x, False) for x in parameters if x.requires_grad and not needs_gradient(x)]
    try:
        yield
    finally:
        for item in frozen:
            autograd.track(item)


def _make_function(
    call: Any, tree: Tree, gradients: Sequence[bool], described: list[Any], is_loss: bool
) -> Callable[..., Any]:
    """Return `call` as a function from tensors to tensors.

    The tape fails on a None among a graph's outputs, and gives zero gradients for a dict. Unless the result is a single
    tensor, compiling the function appends its structure to `described`.
    """
    assert tree.children is not None
    build_args, build_kwargs = (_make_builder(child, gradients) for child in tree.children)
    has_kwargs = bool(tree.children[1].children)

    def store(description: Any) -> int:
        described.append(description)
        return 0

    note = ops.constexpr(store, reuse_result=False)

    def run_block(*batch: Tensor) -> Any:
        args = build_args(batch)
        result = call(*args, **build_kwargs(batch)) if has_kwargs else call(*args)
        if _is_tensor(result):  # spares the compiler the general case
            return (result,)
        if is_loss:
            result = detach_further(result)
        return _list_tensors(result)[note(_describe(result)) :]

    return run_block


def _make_builder(tree: Tree, gradients: Sequence[bool]) -> Builder:
    """Return a compilable function that builds a plain value from flat tensors."""
    position = tree.keys[0] if tree.kind is Tensor else -1
    is_constant = position >= 0 and not gradients[position]
    keys = tree.keys
    value = tree.value
    children = tuple(_make_builder(child, gradients) for child in tree.children or ())
    if tree.kind is tuple and len(children) in (1, 2):
        return _make_short_builder(children)

    def build_tensor(batch: Any) -> Any:
        return ops.stop_gradient(batch[position]) if is_constant else batch[position]

    def build_list(batch: Any) -> Any:
        return [child(batch) for child in children]

    def build_tuple(batch: Any) -> Any:
        return tuple([child(batch) for child in children])

    def build_dict(batch: Any) -> Any:
        return {keys[index]: children[index](batch) for index in range(len(keys))}

    def build_constant(batch: Any) -> Any:
        return value

    builders: dict[type, Builder] = {Tensor: build_tensor, list: build_list, tuple: build_tuple, dict: build_dict}
    return builders.get(tree.kind, build_constant)


def _make_short_builder(children: Sequence[Builder]) -> Builder:
    """Return the builder of a tuple of one or two values. It compiles faster than a comprehension."""
    first = children[0]
    last = children[-1]

    def build_single(batch: Any) -> Any:
        return (first(batch),)

    def build_pair(batch: Any) -> Any:
        return first(batch), last(batch)

    return build_single if len(children) == 1 else build_pair


def _is_tensor(value: Any) -> Any:
    """Fail for a value that the graph gets from the interpreter, before the compiler analyzes branches on its type."""
    is_tensor = isinstance(value, Tensor)
    if not ops.isconstant(is_tensor):
        raise TypeError("the type of the result is known only at run time")
    return is_tensor


def _list_tensors(value: Any) -> Any:
    if _is_tensor(value):
        return (value,)
    if isinstance(value, dict):
        return _list_tensors(tuple(value.values()))
    tensors = ()
    if isinstance(value, (tuple, list)):  # noqa: UP038 - MindSpore compiles no union
        for item in value:
            tensors += _list_tensors(item)
    return tensors


def _describe(value: Any) -> Any:
    if _is_tensor(value):
        return ("tensor",)
    if isinstance(value, dict):
        return "dict", _describe(tuple(value.values()))[1], tuple(value.keys())
    if isinstance(value, (tuple, list)):  # noqa: UP038 - as above
        return "tuple" if isinstance(value, tuple) else "list", tuple([_describe(item) for item in value])
    return "constant", value


def _make_example(description: Any) -> Any:
    match description:
        case ("tensor",):
            return Tensor(0)
        case ("constant", value):
            return value
        case ("dict", items, keys):
            return dict(zip(keys, map(_make_example, items), strict=True))
        case _:
            container = tuple if description[0] == "tuple" else list
            return container(map(_make_example, description[1]))
