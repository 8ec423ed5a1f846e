"""Profile-guided partitioning of a sequential network into pipeline stages.

Each cell's forward pass is run to measure its time and output shape. Timings differ between ranks, so the first rank to
finish stores its boundaries and all ranks use those.
"""

import json
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, nn

from workers.common.errors import ProgramError, StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.interface import Storage
from workers.compute.cells.chain import CellSequence, chain_of
from workers.compute.cells.loss_reader import LossReader
from workers.compute.cells.modes import capture_modes
from workers.compute.cells.parameters import discarding_buffer_updates
from workers.compute.device.arrays import make_tensor
from workers.compute.graph.stage_graphs import LastStage
from workers.compute.tensor_parallel.sums import refuse_shared
from workers.numerics.mesh import Mesh
from workers.numerics.schedules import count_virtual_stages
from workers.numerics.stage_partition import compute_stage_loads, partition_stages
from workers.numerics.state import Array
from workers.program import Program

TensorSpec = tuple[str, tuple[int, ...]]
"""The dtype and shape of a tensor passed between cells."""
COMMON_ATTRIBUTES = frozenset(vars(nn.Cell()))
PLAIN = (int, float, str, tuple)
TIMED_RUNS = 5
"""Timing repetitions. The minimum is used, because other ranks are starting concurrently."""


@dataclass(frozen=True, slots=True)
class Stage:
    """A pipeline stage: a range of consecutive cells."""

    number: int
    stages: int
    cells: tuple[int, int]
    """The cell range [begin, end)."""
    takes: dict[int, TensorSpec]
    """The input dtype and shape, by batch size."""
    gives: dict[int, TensorSpec]
    """The output dtype and shape, by batch size."""
    load: float
    """The stage's fraction of the network's compute."""

    @property
    def is_first(self) -> bool:
        """Whether the stage reads its input from the dataset."""
        return self.number == 0

    @property
    def is_last(self) -> bool:
        """Whether the stage computes the loss."""
        return self.number == self.stages - 1


WHOLE = Stage(0, 1, (0, 0), {}, {}, 1.0)
"""The only stage of a network that is not pipelined."""


def find_stages(
    program: Program, batches: Sequence[Sequence[Array]], mesh: Mesh, storage: Storage, key: str
) -> tuple[Stage, ...]:
    """Return a rank's virtual stages. Raise ProgramError if the network has too few cells."""
    cells = list(chain_of(program, "layout.stages").values())
    has_weights = [bool([*cell.get_parameters()]) for cell in cells]
    layout = mesh.layout
    count = mesh.stage_count
    if sum(has_weights) < count:
        raise ProgramError(Reason.of("refused_few_cells", stages=count, learning=sum(has_weights), cells=len(cells)))
    modes = capture_modes(program.network)
    modes.evaluate()
    with discarding_buffer_updates(program):
        specs_by_size, seconds = profile_cells(cells, batches)
    modes.train()
    speeds = [sum(mesh.get_speeds(stage)) or layout.tensor for stage in range(layout.stages)]
    proposed = partition_stages(seconds, has_weights, speeds * count_virtual_stages(layout.schedule))
    storage.put(key, json.dumps(proposed).encode())
    agreed = storage.read(key)  # the first rank's boundaries, which a later `put` does not replace
    if agreed is None:
        raise StorageError(Reason.of("refused_cut_gone", key=key))
    ranges = json.loads(agreed)
    weights = [[item for cell in cells[begin:end] for item in cell.get_parameters()] for begin, end in ranges]
    if isinstance(program.loss, nn.Cell):
        weights[-1] += program.loss.get_parameters()
    refuse_shared(weights)
    loads = compute_stage_loads(seconds, ranges)
    return tuple(
        Stage(
            number,
            count,
            (begin, end),
            {samples: specs[begin] for samples, specs in specs_by_size.items()},
            {samples: specs[end] for samples, specs in specs_by_size.items()},
            loads[number],
        )
        for number, (begin, end) in enumerate(ranges)
        if number % layout.stages == mesh.stage
    )


def profile_cells(
    cells: Sequence[nn.Cell], batches: Sequence[Sequence[Array]]
) -> tuple[dict[int, list[TensorSpec]], list[float]]:
    """Return the tensor specs at all cell boundaries by batch size, and each cell's forward time in seconds.

    Structurally identical cells are run only once.
    """
    specs_by_size: dict[int, list[TensorSpec]] = {}
    seconds: list[float] = []
    known: dict[Any, tuple[Tensor, float]] = {}
    for number, arrays in enumerate(batches):
        x = make_tensor(arrays[0])
        specs = [_get_tensor_spec(x, "the dataset")]
        for index, cell in enumerate(cells):
            signature = _get_signature(cell)
            _, weight_shapes = signature
            kind = signature, specs[-1]
            if kind not in known or not weight_shapes:  # a signature does not identify a cell without weights
                known[kind] = (cell(x), min(_time_forward(cell, x) for _ in range(TIMED_RUNS)))
            x, cell_seconds = known[kind]
            specs.append(_get_tensor_spec(x, f"cell {index}, a {type(cell).__name__},"))
            if number == 0:
                seconds.append(cell_seconds)
        specs_by_size[len(arrays[0])] = specs
    return specs_by_size, seconds


def make_last_stage_runner(
    program: Program, weights: Sequence[Parameter], batch: Sequence[Array]
) -> Callable[[], object]:
    """Return a function that runs the last cell and the loss forward and backward, as the last stage does."""
    name, cell = [*chain_of(program, "layout.stages").items()][-1]
    own = {id(item) for item in cell.get_parameters()}
    graph = LastStage(
        replace(program, network=CellSequence({name: cell})),
        [item for item in weights if id(item) in own],
        LossReader(program),
    )
    graph.set_train()
    given = [make_tensor(array) for array in batch]
    return lambda: graph(*given)[0][0].asnumpy()


def _get_signature(cell: nn.Cell) -> tuple[str, tuple[tuple[int, ...], ...]]:
    """Return a cell's structural signature: its children, plain attributes and parameter shapes."""
    chosen = [
        sorted(
            (name, value)
            for name, value in vars(each).items()
            if name not in COMMON_ATTRIBUTES and isinstance(value, PLAIN)
        )
        for _, each in cell.cells_and_names()
    ]
    return f"{cell} {chosen}", tuple(tuple(item.shape) for item in cell.get_parameters())


def _time_forward(cell: nn.Cell, x: Tensor) -> float:
    began = time.perf_counter()
    output = cell(x)
    if isinstance(output, Tensor):
        output.asnumpy()  # waits for the result
    return time.perf_counter() - began


def _get_tensor_spec(given: Any, who: str) -> TensorSpec:
    if not isinstance(given, Tensor):
        raise ProgramError(Reason.of("refused_border", who=who, type=type(given).__name__))
    return given.asnumpy().dtype.name, tuple(given.shape)


def select_stages(program: Program, stages: Sequence[Stage]) -> tuple[Program, list[CellSequence]]:
    """Return the program restricted to `stages`, and each stage's cells. Only the last stage keeps the loss."""
    chain = [*chain_of(program, "layout.stages").items()]
    stage_cells = [dict(chain[slice(*stage.cells)]) for stage in stages]
    runs = [CellSequence(cells) for cells in stage_cells]
    if len(runs) == 1:
        network = runs[0]
    else:
        network = CellSequence({name: cell for cells in stage_cells for name, cell in cells.items()})
    names = {item.name for item in network.get_parameters()}
    buffers = {name: kind for name, kind in program.buffers.items() if name in names}
    loss = program.loss if stages[-1].is_last else None
    return replace(program, network=network, buffers=buffers, loss=loss), runs


def make_dummy_tensor(forms: dict[int, TensorSpec], count: int) -> Array:
    """Return a dummy boundary tensor for `count` samples, for use without peers."""
    kind, shape = forms[count]
    return np.resize(np.linspace(-1, 1, 997), shape).astype(kind)
