"""Single-process check that a program matches plain MindSpore and is bitwise reproducible across rank counts.

The model first trains with one micro-batch per step against plain MindSpore. It then trains with four, assigned to one,
two and three simulated ranks in different orders, to expose state that leaks between micro-batches.
"""

import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn, ops
from mindspore.graph._parse.resources import convert_object_map

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.wire.activity import ActivityPage
from workers.common.wire.headers import MicroBatchRecord
from workers.common.wire.protocol import Layout, Precision
from workers.compute.cells.modes import settle_modes
from workers.compute.cells.parameters import get_root_cells
from workers.compute.engine.step import Step
from workers.compute.graph.construction import create_graph_executor
from workers.compute.graph.partition import WHOLE
from workers.compute.loading.building import refuse_lambdas
from workers.compute.loading.context import seed_everything
from workers.compute.optimizers.unsharded import UnshardedNetwork
from workers.conformance.recorder import ProgramInventory
from workers.data.feed import Feed
from workers.numerics.flat_buffer import Floats, merge
from workers.numerics.mesh import Mesh
from workers.numerics.reduction import combine
from workers.numerics.sampling import Sampling
from workers.numerics.state import State
from workers.program import Program
from workers.rank.preparation import Prepared
from workers.rank.preparation.graph import probe_graphs
from workers.rank_hooks import RankHooks

SEED = 1
SAMPLES = 16
BATCH = 4
STEPS = 3
ORIGINAL_SUBSTITUTIONS = dict(convert_object_map)
"""The MindSpore parser's substitution table, before Muster adds its entries."""
TOLERANCE = 0.01
"""Tolerance relative to the size of the weight update, loose enough for half precision."""
ASSIGNMENTS = (((0, 4),), ((2, 4), (0, 2)), ((3, 4), (0, 1), (1, 3)))
"""Micro-batch ranges for one, two and three ranks."""
Weights = Mapping[str, np.ndarray[Any, Any]]
Make = Callable[[], Program]


@dataclass(frozen=True, slots=True)
class TrialResult:
    """Results of a trial, by parameter name."""

    apart: Mapping[str, str]
    """Parameters that differ from plain MindSpore, and by how much."""
    by_rank: Sequence[str]
    """Parameters whose final value depends on the rank count."""
    moved: Sequence[str]
    """Parameters that training changed."""
    notes: Sequence[str]
    """Warnings that Muster issued about the program."""


def attempt(make: Make, plain: Make, compared: Callable[[str], bool]) -> TrialResult:
    """Train a program and its reference, comparing the parameters selected by `compared`.

    Raises ProgramError if Muster rejects the program.
    """
    program = _build(make)
    settle_modes(get_root_cells(program))
    unsharded = UnshardedNetwork(program)
    tp_group = TensorParallelGroup()
    executor = create_graph_executor(program, unsharded, Mesh(Layout()), [WHOLE], Precision(), tp_group)
    model = executor.model
    state = State(model.views, model.weight_names())
    feed = Feed(program.dataset, program, SEED)

    def stepping(micro_batch_count: int) -> Step:
        return Step(
            executor, feed, Sampling(feed.length, micro_batch_count, BATCH, SEED), RankHooks(STEPS), 0.0, tp_group
        )

    alone = stepping(1)
    page = ActivityPage(Path(tempfile.mkdtemp()) / "phase")
    prepared = Prepared(alone, state, {}, list(model.notes), {}, ProgramInventory(program), probe_graphs)
    prepared.probe(page)
    before = state.copy()
    actual = _train(alone, state, ((0, 1),), page)
    expected = _train_reference_with_fallback(plain, lambda index: alone.sampling.ids(index, 0))
    ends = []
    for assignment in ASSIGNMENTS:
        state.write(before)
        ends.append(_train(stepping(4), state, assignment, page))
    differences = {
        name: _distance(actual[name], expected[name], before[name]) for name in state.weights if compared(name)
    }
    return TrialResult(
        apart={name: difference for name, difference in differences.items() if difference},
        by_rank=[name for name in before if len({end[name].tobytes() for end in ends}) > 1],
        moved=[name for name in state.weights if not np.array_equal(actual[name], before[name])],
        notes=prepared.notes,
    )


def _build(make: Make) -> Program:
    seed_everything(SEED)
    program = make()
    refuse_lambdas(program)
    return program


def _train(step: Step, state: State, assignment: Sequence[tuple[int, int]], page: ActivityPage) -> Weights:
    """Train from `state`, simulating one rank per micro-batch range, and return the new state."""
    for index in range(STEPS):
        sums: dict[Any, Floats] = {}
        records: list[MicroBatchRecord] = []
        for micro_batches in assignment:
            computed = step.compute(index, micro_batches, page, lambda: None)
            sums |= computed.sums
            records += computed.records
        _reduce(step, index, sums, records)
        step.apply()
    return state.copy()


def _reduce(step: Step, index: int, sums: dict[Any, Floats], records: Sequence[MicroBatchRecord]) -> None:
    """Sum the ranks' gradients in the tree order of the real all-reduce."""
    layout = step.model.layout

    def add(left: Floats, right: Floats) -> Floats:
        for section in layout.sections:
            merge(section.kind, left[section.begin : section.end], right[section.begin : section.end])
        return left

    total = combine(step.sampling.occupied(index), sums, add)
    divisors = {"gradient": sum(record.weight for record in records), "mean": sum(record.samples for record in records)}
    for section in layout.sections:
        part = slice(section.begin, section.end)
        step.model.reduced[part] = total[part] / np.float32(divisors.get(section.kind, 1.0))


def _train_reference_with_fallback(plain: Make, ids: Callable[[int], Any]) -> Weights:
    """Train the reference in PyNative mode to avoid compilation, falling back to graph mode if a kernel needs it."""
    try:
        return train_reference(plain, ids)
    except (RuntimeError, TypeError, ValueError):
        return train_reference(plain, ids, is_graph=True)


def first_samples(step: int) -> Any:
    """Return the same samples for each step."""
    return np.arange(BATCH)


def train_reference(make: Make, ids: Callable[[int], Any] = first_samples, is_graph: bool = False) -> Weights:
    """Train the same program without Muster; return the parameters of the network and its loss."""
    ms.set_context(mode=ms.GRAPH_MODE if is_graph else ms.PYNATIVE_MODE)
    swapped = dict(convert_object_map)
    convert_object_map.clear()
    convert_object_map.update(ORIGINAL_SUBSTITUTIONS)
    try:
        program = _build(make)
        plain = _Plain(program).set_train()
        named = {item.name: item for item in plain.get_parameters()}  # an optimizer may rename them
        optimizer = program.optimizer(plain.trainable_params())
        update = _Update(plain, optimizer, program.on_gradients).set_train()
        for index in range(STEPS):
            batch = [Tensor(np.ascontiguousarray(column[ids(index)])) for column in program.dataset]
            update(*batch)
        return {name: item.asnumpy() for name, item in named.items()}
    finally:
        ms.set_context(mode=ms.GRAPH_MODE)
        convert_object_map.update(swapped)


class _Plain(nn.Cell):  # type: ignore[misc]
    """The network with its loss. Its parameters keep their names, since it adds no prefix."""

    def __init__(self, program: Program) -> None:
        super().__init__(auto_prefix=False)
        self.network = program.network
        self.loss = program.loss

    def construct(self, *batch: Tensor) -> Any:
        if self.loss is None:
            return self.network(*batch)
        return self.loss(self.network(*batch[:-1]), batch[-1])


class _Update(nn.Cell):  # type: ignore[misc]
    """A conventional MindSpore training step, with the loss scale that the optimizer expects."""

    def __init__(self, plain: _Plain, optimizer: Any, on_gradients: Callable[..., Any] | None) -> None:
        super().__init__(auto_prefix=False)
        self.optimizer = optimizer
        self.on_gradients = on_gradients
        self.gradient = ms.value_and_grad(plain, None, optimizer.parameters)
        self.scale = float(optimizer.loss_scale)

    def construct(self, *batch: Tensor) -> Any:
        loss, gradients = self.gradient(*batch)
        if self.on_gradients is not None:
            gradients = self.on_gradients(gradients)
        if self.scale != 1.0:
            gradients = tuple([gradient * self.scale for gradient in gradients])
        return ops.depend(loss, self.optimizer(gradients))


def _distance(actual: Any, plain: Any, before: Any) -> str:
    """Describe the difference between two results, or return an empty string if it is within tolerance."""
    if actual.size == 0:
        return ""
    error = float(np.abs(actual - plain).max())
    update = float(np.abs(plain - before).max())
    return "" if error <= TOLERANCE * update + 1e-6 else f"{error:.1e} apart after moving {update:.1e}"
