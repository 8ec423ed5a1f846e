"""The forward pass of the block executor: runs the user's `construct` and intercepts its calls of blocks.

Random numbers are keyed by call position, so that skipped calls, partitions and recomputation do not shift them.
"""

import inspect
import random
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any

import mindspore as ms
import numpy as np
import xxhash
from mindspore import Parameter, Tensor, nn

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kind_of
from workers.common.wire.activity import Activity
from workers.common.wire.protocol import Precision
from workers.compute.blocks.appends import ArgumentWatcher, Extended, apply_additions, take_appends
from workers.compute.blocks.compiled import CompiledBlock, copy_inputs
from workers.compute.blocks.custom_gradients import separating_calls
from workers.compute.blocks.differentiation import calling_custom_gradients, make_input, running_eagerly
from workers.compute.blocks.fallback import (
    PythonRun,
    compare_outputs,
    copying_parameters,
    describe_compile_error,
    find_written_state,
    is_unchanged,
    may_depend_on_values,
    try_as_python,
)
from workers.compute.blocks.liveness import list_held_tensors, list_live_values
from workers.compute.blocks.memory import ParameterStore
from workers.compute.blocks.partitions import run_partitions
from workers.compute.blocks.python_state import Change, join_names
from workers.compute.blocks.sequence import Chunks, Column, SplitLayerPass
from workers.compute.blocks.structure import LOSS, Block, Structure, Sublayer, restoring_modes
from workers.compute.blocks.tape import CallRecord, Tape, Variable
from workers.compute.blocks.trees import Tree, flatten, unflatten
from workers.compute.blocks.upcasting import UpcastBuffers, call_upcast
from workers.compute.cells.chain import is_chain
from workers.compute.cells.half_storage import has_half_storage, needs_upcast
from workers.compute.cells.loss_reader import list_scalars, weigh_loss
from workers.compute.cells.parameters import needs_gradient
from workers.compute.cells.precision import COMPUTE_DTYPES
from workers.compute.device.arrays import LINK, Value, fill, make_full, make_tensor, view_tensor
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.runtime import is_cpu_target
from workers.compute.engine.executor import MicroBatch
from workers.compute.engine.network import Network
from workers.compute.engine.side_effects import Watchlist, refuse_undeclared
from workers.compute.internals import autograd
from workers.compute.internals.cells import has_backward_hook, is_lazily_inlined
from workers.compute.internals.memory_pool import use_huge_pages
from workers.compute.rng.dropout import Hashing
from workers.compute.rng.eager_checks import find_draws, read_generators, refusing_random_operators
from workers.compute.tensor_parallel.sums import Sum
from workers.compute.tensor_parallel.vocabulary import TablePartition
from workers.data.collate import Keywords, bind_keywords, find_keywords
from workers.data.seeding import seed_sample

Outputs = tuple[list[Variable], Tree]
CALL_CELL = nn.Cell.__call__
HALF_DTYPES = ms.float16, ms.bfloat16
MAX_WATCHED_SIZE = 1 << 14
"""Frozen parameters up to this many elements are compared around every pass, to find undeclared buffers."""


@dataclass(slots=True)
class BlockNetwork:
    """State shared by the forward passes of all layouts within a process."""

    network: Network
    structure: Structure
    store: ParameterStore
    buffers: Collection[str]
    keys: Collection[str]
    """The names of the RNG keys."""
    seed: int
    precision: Precision
    compiles: bool
    """False in eager mode."""
    graphs: dict[tuple[Hashable, ...], CompiledBlock | Reason] = field(default_factory=dict)
    """For each result of `describe_call`, its graph or the reason why it runs as Python."""
    suspects: dict[Hashable, set[str]] = field(default_factory=dict)
    """For each result of `_omit_shapes` whose every call is compared with Python, the codes of the reasons."""
    startup_keys: set[Hashable] = field(default_factory=set)
    """The keys of `graphs` for which all ranks have had the same first inputs."""
    is_starting: bool = False
    """Whether the present batch is one that every rank traces."""
    warnings: list[Reason] = field(default_factory=list)
    """Messages that the training loop has yet to send."""
    fallbacks: dict[str, Reason] = field(default_factory=dict)
    """The blocks that have run as Python in blocks mode, each with the first reason."""
    separated: set[type] = field(default_factory=set)
    """The classes of the cells with `bprop` that a block may call more than once."""
    upcast_buffers: UpcastBuffers = field(default_factory=UpcastBuffers)

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Enclose a batch that every rank traces, so that its findings can apply to all calls of their shapes."""
        self.is_starting = True
        try:
            yield
        finally:
            self.is_starting = False
        self.startup_keys.update(self.graphs)


class ForwardPass:
    """One micro-batch's way through the network. Subclasses decide which calls of blocks are computed."""

    def __init__(self, blocks: BlockNetwork, batch: MicroBatch, tp_group: TensorParallelGroup, tape: Tape) -> None:
        self.blocks = blocks
        self.batch = batch
        self.tape = tape
        self._tp_group = tp_group
        self.is_training = batch.key[1] >= 0
        evaluation = blocks.network.program.evaluate
        self._sums = None if self.is_training or evaluation is None else evaluation.sums
        """The function that replaces the loss in this pass."""
        self._has_results = self.is_training or evaluation is None or bool(evaluation.names)
        """False in an evaluation that has only `metrics`."""
        self.results: list[Variable] = []
        """The loss sum and weight, or the evaluation's sums."""
        self.scalars: dict[str, Value | float] = {}
        """The further scalars of the loss in training, by metric. They are no results, so they get no gradient."""
        self._keywords = find_keywords(blocks.network.program, is_training=self.is_training)
        self._position = [0]
        """The index of the present call at each level of nesting. It keys the random numbers."""
        self._watched = Watchlist()
        self._unwritten_keys: dict[Hashing, int] = {}
        """The keys of the shared generators, which most blocks never read. They are written on use."""
        self._assigned: Collection[int] = ()
        """The positions of the inputs whose items the last block has assigned."""
        self._compiles = blocks.compiles
        """False within a block that runs as Python together with its children."""
        self._cast_cells: Mapping[int, str] = {}
        """For each cell with weights that are gathered in bfloat16, the name of one, by the cell's id."""
        self._is_patched = False
        self._is_intercepting = False

    def run(self) -> None:
        """Run the network and its loss, or in an evaluation the user's sums."""
        program = self.blocks.network.program
        store = self.blocks.store
        structure = self.blocks.structure
        columns = [make_input(array.copy()) for array in self.batch.arrays]
        has_label = self._sums is not None or program.loss is not None
        inputs = columns[:-1] if has_label else columns
        labels = columns[-1:] if has_label else []
        small = (store.parameters[name] for name in store.arrays if store.sizes[name] <= MAX_WATCHED_SIZE)
        self.watch([item for item in small if not needs_gradient(item)])
        # A pipeline stage ends before user code can undo its own changes.
        with structure.state.isolating(), self.intercepting(), restoring_modes(structure.cells):
            try:
                self._reseed()
                outputs = self.autocast(partial(_run_network, program.network, inputs, self._keywords))
                self._call(Block(LOSS, self._compute_results, {}), (outputs, *labels), {})
            finally:
                self._write_keys()  # a `bprop` must not find the keys of an earlier micro-batch

    def check_side_effects(self) -> None:
        """Raise ProgramError if the pass changed anything but buffers."""
        store = self.blocks.store
        moved = store.reattach({*self.blocks.buffers, *self.blocks.keys})
        refuse_undeclared(sorted({*moved, *self._watched.list_changed()}))
        self.tape.refuse_overwrites()
        shapes = (array.shape for array in self.batch.arrays)
        self.blocks.structure.state.refuse_untraced((self.is_training, self._position[0], *shapes))

    def call_block(self, index: int, block: Block, tensors: Sequence[Tensor], tree: Tree) -> Outputs:
        """Return the outputs of call number `index` of the code between the blocks."""
        raise NotImplementedError

    def compute(self, index: int, block: Block, inputs: Sequence[Variable], tree: Tree) -> Outputs:
        """Compute call number `index`. Repeating it gives the same results."""
        self._position = [index]
        if not LINK.is_copying:
            use_huge_pages()  # the pool may have grown
        return self._execute(block, inputs, tree)

    def autocast(self, run: Callable[[], Any]) -> Any:
        """Call a function in the network's compute precision."""
        return call_in_precision(self.blocks.precision.compute, run)

    @contextmanager
    def intercepting(self) -> Iterator[None]:
        """Route the calls of cells through this pass. The compiler reads `construct`, and is not affected."""
        self._is_intercepting = True
        try:
            with nullcontext() if self._is_patched else self.patching(), running_eagerly(records=self.is_training):
                yield
        finally:
            self._is_intercepting = False

    @contextmanager
    def patching(self) -> Iterator[None]:
        """Replace the methods that `intercepting` needs. That is slow, so all recomputed blocks share one context."""
        nn.Cell.__call__ = self._create_dispatcher()
        self._is_patched = True
        try:
            with (
                calling_custom_gradients(),
                autograd.replacing_recompute(self.blocks.structure.mark_recomputed),
                refusing_random_operators(Reason.of("who_both")),
                autograd.noting_assignments(self._watch_assigned),
            ):
                yield
        finally:
            self._is_patched = False
            nn.Cell.__call__ = CALL_CELL

    def _create_dispatcher(self) -> Callable[..., Any]:
        """Return the replacement of `Cell.__call__`. Most cells within a layer need only their `construct`."""
        blocks = self.blocks.structure.blocks

        def call(cell: nn.Cell, /, *args: Any, **kwargs: Any) -> Any:
            key = id(cell)
            block = blocks.get(key) if len(self._position) > 1 and key not in self._cast_cells else None
            is_inline = block is not None and block.is_inline and not (self._compiles and block.is_compilable)
            if is_inline and autograd.is_plain_call(cell):
                return cell.construct(*args, **kwargs)
            return self._dispatch(cell, args, kwargs)

        return call

    def _dispatch(self, cell: nn.Cell, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        if not self._is_intercepting:  # a `bprop` calls it
            return CALL_CELL(cell, *args, **kwargs)
        if isinstance(cell, Hashing) and cell in self._unwritten_keys:
            self._write_keys()
        structure = self.blocks.structure
        block = structure.blocks.get(id(cell))
        if block is None:
            return self._call_cell(cell, *args, **kwargs)
        if len(self._position) == 1:  # between the blocks
            is_cut = id(cell) not in structure.outer
        else:  # within a block that runs as Python, other cells are called directly
            is_cut = (self._compiles and block.is_compilable) or isinstance(cell, Sum)
        if is_cut and autograd.is_forward() == self.is_training:  # the trace also runs custom gradients in the context
            return self._call(block, args, kwargs)
        return self._call_cell(cell, *args, **kwargs)

    def _call_cell(self, cell: nn.Cell, /, *args: Any, **kwargs: Any) -> Any:
        call = partial(CALL_CELL, cell, *args, **kwargs)
        if self.blocks.store.half_stored:
            call = partial(call_upcast, cell, call)
        if not (self._compiles and has_backward_hook(cell)):
            return call()
        with self._interpreting():
            return call()

    @contextmanager
    def _interpreting(self) -> Iterator[None]:
        """Run all cells as Python, as eager mode does."""
        before = self._compiles
        self._compiles = False
        try:
            yield
        finally:
            self._compiles = before

    def _call(self, block: Block, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        tensors, tree = flatten((args, kwargs), merges=True)
        read_state = partial(block.read_state, tree)
        if len(self._position) > 1:
            outputs, tree = self._execute(block, self.tape.cut(tensors), tree)
        else:
            self.tape.records.append(CallRecord(block.path))
            outputs, tree = self.call_block(self._position[0], block, tensors, tree)
            self.results = outputs
        self._refuse_stale_inputs(tensors)
        self._position[-1] += 1
        self._reseed()
        return apply_additions(unflatten(tree, map(self.tape.expose, outputs)), (args, kwargs), read_state)

    def _refuse_stale_inputs(self, tensors: Sequence[Tensor]) -> None:
        """Raise ProgramError if the caller may read a tensor again whose items the block has assigned in its copy."""
        stale = {id(tensors[position]) for position in self._assigned}
        self._assigned = ()
        if not stale:
            return
        live = list_held_tensors(list_live_values(inspect.currentframe(), ForwardPass.run.__code__))
        if not stale.isdisjoint(map(id, live)):
            raise ProgramError(Reason.of("blocks_in_place"))

    def _execute(self, block: Block, inputs: Sequence[Variable], tree: Tree) -> Outputs:
        self._position.append(0)
        try:
            if isinstance(block.function, Sum):
                run = partial(self._run_partition, block.function.parts, tree)
                return run_partitions(block, inputs, run, self.tape, self._tp_group)
            if block.split and (chunks := Chunks.find(block, inputs, tree, self.tape, self._tp_group)):
                layer = SplitLayerPass(chunks, self._call_cell, self._run_sublayer)
                return layer.run(block.split.sublayers, inputs, tree)
            self._reseed(block.generators)
            is_known = id(block.function) in self.blocks.structure.blocks
            is_graph = self._compiles and is_known and block.is_compilable
            if is_graph and tree.is_plain:
                return self._run_compiled(block, inputs, tree)
            return self._run_python(block, inputs, tree)
        finally:
            self._position.pop()

    def _run_sublayer(self, sublayer: Sublayer, tree: Tree, inputs: Mapping[int, Sequence[Variable]]) -> Column:
        """Run partitions at the positions that the layer's own call of their `ctx.Sum` would give them."""
        terms = {}
        self._position.append(0)
        try:
            for index, own in inputs.items():
                self.tape.partition = index, len(sublayer.parts)
                [terms[index]], _ = self._run_partition(sublayer.parts, tree, index, own)
        finally:
            self.tape.partition = None
            self._position.pop()
        self._position[-1] += 1
        return terms

    def _run_partition(self, parts: dict[int, nn.Cell], tree: Tree, index: int, inputs: Sequence[Variable]) -> Outputs:
        self._position[-1] = index
        block = self.blocks.structure.blocks[id(parts[index])]
        outputs, output_tree = self._execute(block, inputs, tree)
        if output_tree.kind is Extended:  # the appended items would be summed
            raise ProgramError(Reason.of("blocks_changed_argument", block=block.path))
        return outputs, output_tree

    def _run_python(self, block: Block, inputs: Sequence[Variable], tree: Tree) -> Outputs:
        # One recomputed block determines the peak memory, so its activations are freed as early as possible.
        frees_early = autograd.is_recording() and self.blocks.structure.is_recomputed(block)
        tape_position = autograd.read_tape_position() if frees_early else 0
        given = [self.tape.expose(item) for item in inputs]
        arguments = unflatten(tree, given)
        args, kwargs = arguments
        # The enclosing block takes the appends of its children, and nothing follows the loss.
        state = block.read_state(tree) if len(self._position) == 2 and block.may_append else None
        watcher = ArgumentWatcher(arguments)
        nodes = [*map(autograd.get_node, given)]
        tensors, output_tree = flatten(self._get_function(block)(*args, **kwargs))
        additions = watcher.take_additions()
        if state:
            additions |= take_appends(state)
        if additions:
            tensors, output_tree = flatten(Extended(unflatten(output_tree, tensors), additions))
        if not is_unchanged(arguments, given, tree):  # the caller would not see the change
            raise ProgramError(Reason.of("blocks_changed_argument", block=block.path))
        self._assigned = [at for at, item in enumerate(given) if autograd.get_node(item)[0] != nodes[at][0]]
        has_inner_calls = self._position[-1] > 0  # each has its own segments
        is_separate = frees_early and not has_inner_calls and autograd.is_recorded_after(tensors, tape_position)
        return self.tape.cut(tensors, is_shared=not is_separate), output_tree

    def _get_function(self, block: Block) -> Callable[..., Any]:
        return partial(self._call_cell, block.function) if block.cells else block.function

    def _run_compiled(self, block: Block, inputs: Sequence[Variable], tree: Tree) -> Outputs:
        records = autograd.is_recording() and (block.is_trained or any(item.requires_grad for item in inputs))
        graph = self._find_graph(block, inputs, tree, records=records)
        seems_frozen = autograd.is_recording() and not records
        if seems_frozen and isinstance(graph, CompiledBlock):
            # The graph may read a trained parameter that another block registers.
            records = any(map(needs_gradient, graph.select_parameters(block)))
            graph = self._find_graph(block, inputs, tree, records=records)
        if isinstance(graph, Reason):
            self.blocks.fallbacks.setdefault(block.path, graph)
            self._reseed(block.generators)  # an attempt to compile has used the generators
            with self._interpreting():
                return self._run_python(block, inputs, tree)
        if any(graph.reads(cell.key) for cell in self._unwritten_keys):
            self._write_keys()
        self.watch(graph.select_written(block))
        self._assigned = graph.assigned
        with autograd.recording(records):
            return graph.run(block, inputs, self.tape)

    def _find_graph(
        self, block: Block, inputs: Sequence[Variable], tree: Tree, *, records: bool
    ) -> CompiledBlock | Reason:
        """Return the graph for a call, or the reason why it runs as Python."""
        if block.fallback:
            return block.fallback
        changes = block.initial_state.find_changes()
        if varying := [change for change in changes if not change.is_discrete]:  # a graph would freeze them
            return Reason.of("python_state", name=join_names(varying[:1]))
        key = (*self.describe_call(block, inputs, tree, changes), records, self._is_loss(block))
        graph = self.blocks.graphs.get(key)
        if graph is None:
            created = self._create_graph(block, inputs, tree, key, records)
            graph = self.blocks.graphs.get(key, created)  # a rank's first call is checked like its later ones
        if isinstance(graph, CompiledBlock) and self.blocks.suspects and _omit_shapes(key) in self.blocks.suspects:
            return self._check_call(block, inputs, tree, key, graph) or graph
        return graph

    def _create_graph(
        self, block: Block, inputs: Sequence[Variable], tree: Tree, key: tuple[Hashable, ...], records: bool
    ) -> CompiledBlock | Reason:
        """Try a block and compile it. After startup, a reason that may depend on values applies to this call only."""
        blocks = self.blocks
        self.batch.report(Activity.COMPILE)
        self._write_keys()  # the trial and the first runs copy them
        trial = self._run_trial(block, inputs, tree)
        # The trace is discarded too, and its check of determinism refuses a graph that changes its inputs.
        examples = inputs if blocks.is_starting else copy_inputs(inputs)
        graph = trial.reason or self._compile_separated(block, examples, tree, records, trial)
        if isinstance(graph, CompiledBlock):
            graph.assigned = trial.assigned
            blocks.graphs[key] = graph
            graph = compare_outputs(trial, graph.first_outputs) or graph
        if isinstance(graph, Reason):
            if may_depend_on_values(graph):
                self._suspect_kind(block, key, graph)
            if blocks.is_starting or not may_depend_on_values(graph):
                blocks.graphs[key] = graph
        self.batch.report(Activity.COMPUTE)
        return graph

    def _suspect_kind(self, block: Block, key: tuple[Hashable, ...], reason: Reason) -> None:
        """Check all further calls of a block's kind, and warn once if graphs of other shapes have run unchecked."""
        kind = _omit_shapes(key)
        others = (graph for other, graph in self.blocks.graphs.items() if other != key and _omit_shapes(other) == kind)
        has_trained_unchecked = not self.blocks.is_starting and kind not in self.blocks.suspects
        if has_trained_unchecked and any(isinstance(graph, CompiledBlock) for graph in others):
            self.blocks.warnings.append(Reason.of("blocks_partly_compiled", block=block.path, reason=reason))
        self.blocks.suspects.setdefault(kind, set()).add(kind_of(reason))

    def _check_call(
        self, block: Block, inputs: Sequence[Variable], tree: Tree, key: tuple[Hashable, ...], graph: CompiledBlock
    ) -> Reason:
        """Return the reason if this call must run as Python. It does not depend on a rank's earlier micro-batches."""
        self._write_keys()
        trial = self._run_trial(block, inputs, tree)
        # A reason may be harmless. For a shape that all ranks have compiled, only other results justify a new hash.
        is_later = not self.blocks.is_starting and key not in self.blocks.startup_keys
        if trial.reason and is_later:
            return trial.reason
        with copying_parameters(self._list_written()), autograd.recording(graph.records):
            outputs, keeps_inputs = graph.sample_outputs(block, inputs)
        if is_later and not keeps_inputs:
            return Reason.of(Code.PYTHON_ARGUMENT)
        is_strict = is_later and Code.PYTHON_DIFFERS in self.blocks.suspects[_omit_shapes(key)]
        return compare_outputs(trial, outputs, is_strict=is_strict)

    def _list_written(self) -> list[Parameter]:
        store = self.blocks.store
        return [store.parameters[name] for name in (*self.blocks.buffers, *self.blocks.keys) if name in store.arrays]

    def _is_loss(self, block: Block) -> bool:
        """Return whether this call of a block gives the value that is read as the loss."""
        return block.function is self.blocks.network.program.loss and self.tape.records[-1].block == LOSS

    def _run_trial(self, block: Block, inputs: Sequence[Variable], tree: Tree) -> PythonRun:
        if isinstance(block.function, TablePartition):  # Muster's own code, and the most expensive block of an LLM
            return PythonRun()
        written = self._list_written()
        with self._interpreting(), autograd.replacing_recompute(lambda _: None):
            trial, draws = find_draws(partial(try_as_python, block, self._get_function(block), inputs, tree, written))
        return PythonRun(trial.reason or Reason.of("python_random")) if draws else trial

    def _compile_separated(
        self, block: Block, inputs: Sequence[Variable], tree: Tree, records: bool, trial: PythonRun
    ) -> CompiledBlock | Reason:
        """Compile a block, and again with separate calls if it may call a cell with `bprop` more than once.

        The first compilation finds the branches, and decides whether the user's own code compiles.
        """
        with separating_calls(()) as classes:
            graph = self._compile(block, inputs, tree, records)
        if not records or isinstance(graph, Reason):
            return graph
        has_seen_all_calls = trial.outputs is not None and not graph.has_branches
        repeated = classes & trial.repeated if has_seen_all_calls else classes
        if not repeated:
            return graph
        self.blocks.separated.update(repeated)
        with separating_calls(repeated):
            graph = self._compile(block, inputs, tree, records)
        if isinstance(graph, Reason):
            return Reason.of("python_bprop", names=", ".join(sorted(kind.__name__ for kind in repeated)))
        return graph

    def _compile(self, block: Block, inputs: Sequence[Variable], tree: Tree, records: bool) -> CompiledBlock | Reason:
        lacks_backward_graph = records and is_cpu_target() and any(map(is_lazily_inlined, block.cells))
        if lacks_backward_graph:  # MindSpore may not raise this error until the backward pass
            return Reason.of("python_compiler", error="lazy_inline")
        seed_sample(self.blocks.seed)
        create = partial(CompiledBlock, block, tree, inputs, self.blocks.store.parameters, self.blocks.upcast_buffers)
        create = partial(create, is_loss=self._is_loss(block))
        before = read_generators()
        try:
            with autograd.recording(records):
                graph = create()
                may_have_drawn = graph.has_branches and read_generators() != before
                if may_have_drawn and find_draws(create)[1]:
                    return Reason.of("python_random")  # in a branch that the trial has not taken
        except Exception as error:  # Python raises the program's own errors again
            raise_if_fault(error)
            if reason := describe_compile_error(error):
                return reason
            raise
        if graph.has_branches:
            return find_written_state(block) or graph
        return graph

    def describe_call(
        self, block: Block, inputs: Sequence[Variable], tree: Tree, changes: Sequence[Change]
    ) -> tuple[Hashable, ...]:
        """Return a key that is equal for calls that can share a graph. It begins with Block.get_kind and `tree`."""
        specs = ((item.array.shape, item.array.dtype, item.requires_grad) for item in inputs)
        kind = block.get_kind(self.is_training, changes)
        return kind, tree, autograd.is_autocasting(), autograd.is_recording(), *specs

    def _compute_results(self, outputs: Any, *labels: Tensor) -> Any:
        program = self.blocks.network.program
        if self.blocks.precision.compute != "fp32":
            tensors, tree = flatten(outputs)
            outputs = unflatten(tree, (item.float() if item.dtype in HALF_DTYPES else item for item in tensors))
        if self.batch.keep_outputs is not None:
            self.batch.keep_outputs(outputs)
        if not self._has_results:
            return ()
        function = program.loss if self._sums is None else self._sums
        if function is not None:
            block = self.blocks.structure.blocks[id(function)]
            self.tape.records[-1].uses.update(self.blocks.structure.list_uses(block))
            outputs = self._call(block, (outputs, *labels), {})
        return self._weigh_loss(outputs) if self._sums is None else outputs

    def _weigh_loss(self, value: Any) -> tuple[Tensor, ...]:
        reader = self.blocks.network.loss_readers[self.is_training]
        if self.is_training:
            named = reader.name_scalars(list_scalars(value, reader.select))
            self.scalars = {name: _copy_scalar(item) for name, item in named.items()}
        count = self.batch.samples
        samples = count if is_cpu_target() else make_tensor(make_full((), count, np.float32))  # an upload would wait
        return weigh_loss(value, samples, reader.who, reader.is_weight)

    def watch(self, parameters: Sequence[Parameter]) -> None:
        """Have `check_side_effects` verify that these parameters keep their values, unless they are buffers."""
        names = (item.name for item in parameters if not needs_upcast(item))  # upcasting.py checks those
        held = (name for name in names if name in self.blocks.store.arrays)
        constant = (name for name in held if name not in self.blocks.buffers and name not in self.blocks.keys)
        self._watched.add({name: self.blocks.store.arrays[name] for name in constant})

    def _watch_assigned(self, target: Tensor) -> None:
        """Watch an assigned parameter. An assignment that changed nothing in the trace may for later samples."""
        if has_half_storage(target):
            refuse_undeclared([target.name])
        if isinstance(target, Parameter):
            self.watch([target])

    def _reseed(self, generators: Sequence[Hashing] = ()) -> None:
        """Key all random numbers by the micro-batch and the position, so that skipped calls do not shift them."""
        position = repr((self.batch.key, self._position)).encode()
        cells = (*self.blocks.network.shared_generators, *generators)
        seed = xxhash.xxh32_intdigest(position)
        keys = {cell: xxhash.xxh32_intdigest(position, number) for number, cell in enumerate(cells, 1)}
        if self.batch.observer is not None:
            self.batch.observer.note_reseed(self._position, keys, seed)
        self._unwritten_keys = {cell: keys[cell] for cell in self.blocks.network.shared_generators}
        for cell in generators:
            _write_key(cell, keys[cell])
        if self.batch.observer is not None:  # it counts the draws by how far each key has advanced
            self._write_keys()
        random.seed(seed)
        np.random.seed(seed)

    def _write_keys(self) -> None:
        while self._unwritten_keys:
            _write_key(*self._unwritten_keys.popitem())


def _omit_shapes(key: tuple[Any, ...]) -> Hashable:
    """Return the part of a graph's key that a block's calls share for all input shapes."""
    kind, tree = key[:2]
    return kind, tree.omit_numbers()


def _write_key(cell: Hashing, key: int) -> None:
    fill(view_tensor(cell.key), int(np.uint32(key).view(np.int32)))


def _copy_scalar(value: Tensor | float) -> Value | float:
    """Keep a scalar without waiting for the device. It may be a gathered weight, whose memory is reused."""
    return view_tensor(value).copy() if isinstance(value, Tensor) else float(value)


def _run_network(network: nn.Cell, columns: Sequence[Tensor], keywords: Keywords) -> Any:
    """Call the network. In an nn.SequentialCell, a cell with more required arguments also gets the next columns."""
    if len(columns) == 1 or not is_chain(network):
        return bind_keywords(network, keywords)(*columns)
    x = columns[0]
    counts = [_count_arguments(type(cell).construct) for cell in network]
    if max(counts) < len(columns):
        raise ProgramError(Reason.of("blocks_unused_columns", columns=len(columns), arguments=max(counts)))
    for cell, count in zip(network, counts, strict=True):
        x = cell(x, *columns[1:count])
    return x


@cache
def _count_arguments(construct: Callable[..., Any]) -> int:
    spec = inspect.getfullargspec(construct)
    return len(spec.args) - len(spec.defaults or ()) - 1


def call_in_precision(compute: str, run: Callable[[], Any]) -> Any:
    """Call a function with the mixed precision of `precision.compute`."""
    return run() if compute == "fp32" else _get_autocaster(compute)(run)


@cache
def _get_autocaster(compute: str) -> Any:
    def call(run: Callable[[], Any]) -> Any:
        return run()

    return ms.amp.auto_mixed_precision(call, "auto", COMPUTE_DTYPES[compute])
