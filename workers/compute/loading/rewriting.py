"""The `ctx.slice` rewrite, which replaces marked layers with their tensor-parallel equivalents.

tensor_parallel/slicing.py chooses the layers, and tensor_parallel/sliced_layers.py implements the replacements.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence

from mindspore import nn

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, abridge
from workers.compute.cells.parameters import discarding_buffer_updates
from workers.compute.internals.cells import get_children, get_own_parameters
from workers.compute.rng.substitution import replace_cell
from workers.compute.tensor_parallel.sliced_layers import (
    ColumnParallelDense,
    RowParallelDense,
    VocabParallelEmbedding,
    get_slice_info,
)
from workers.compute.tensor_parallel.slicing import SlicePlan, plan_slices, spans_of
from workers.compute.tensor_parallel.tracing import Layers
from workers.numerics.state import Array
from workers.program import Program

MAX_NAMED = 8


def slice_marked(
    program: Program,
    marked: Sequence[tuple[nn.Cell, int]],
    batch: Sequence[Array],
    tp_group: TensorParallelGroup,
    *,
    unties: bool = False,
) -> Iterator[str]:
    """Partition the marked cells and yield notes for the user.

    With `unties`, layers with tied weights are sliced too, as the checkpoints of jobs with legacy numerics require.
    """
    network = program.network
    inputs = batch if program.loss is None else batch[:-1]
    for cell, parts in marked:
        if parts < tp_group.ranks:
            raise ProgramError(Reason.of("refused_slices", parts=parts, ranks=tp_group.ranks))
        inner = {id(item) for _, item in cell.cells_and_names()}
        known = dict(network.cells_and_names())
        layers = {path: layer for path, layer in known.items() if type(layer) in (nn.Dense, nn.Embedding)}
        wanted = {path for path, layer in layers.items() if id(layer) in inner}
        if not wanted:
            raise ProgramError(Reason.of("refused_foreign_cell", type=type(cell).__name__))
        sliced = {path for path, layer in layers.items() if any(map(get_slice_info, layer.get_parameters()))}
        wanted -= sliced  # together with a cell that was marked earlier
        if not wanted:
            continue
        shared = _find_shared(program, layers)
        with discarding_buffer_updates(program):
            plan = plan_slices(program, layers, wanted, inputs, parts, sliced if unties else sliced | shared)
        if untied := ", ".join(sorted(shared & plan.paths())):
            yield (Reason.of("heard_untied", layers=untied))
        for path in sorted(plan.paths()):
            owner, _, name = path.rpartition(".")
            group = TensorParallelGroup() if path in plan.replicated else tp_group
            replace_cell(known[owner], name, _parallelize_layer(path, layers[path], plan, parts, group))
        yield _describe_slicing(wanted, plan, parts)
        if plan.replicated:
            yield (Reason.of("heard_note_replicated_slices", layers=", ".join(sorted(plan.replicated)[:MAX_NAMED])))


def _find_shared(program: Program, layers: Layers) -> set[str]:
    """Return the layers with tied weights or declared buffers. Slices are copies, which other references would miss."""
    roots = [root for root in (program.network, program.loss) if isinstance(root, nn.Cell)]
    cells = {id(cell): cell for root in roots for _, cell in root.cells_and_names()}
    uses = Counter(
        id(item)
        for cell in cells.values()
        for item in (*get_children(cell).values(), *get_own_parameters(cell).values())
    )
    return {
        path
        for path, layer in layers.items()
        for item in layer.get_parameters()
        if item.name in program.buffers or (item.requires_grad and max(uses[id(item)], uses[id(layer)]) > 1)
    }


def _parallelize_layer(
    path: str, layer: nn.Cell, plan: SlicePlan, parts: int, tp_group: TensorParallelGroup
) -> nn.Cell:
    if path in plan.column_parallel:
        return ColumnParallelDense(layer, spans_of(layer.out_channels, parts, plan.column_parallel[path]), tp_group)
    if path in plan.row_parallel:
        return RowParallelDense(layer, spans_of(layer.in_channels, parts)[0], tp_group)
    return VocabParallelEmbedding(layer, spans_of(layer.vocab_size, parts)[0], tp_group)


def _describe_slicing(wanted: Collection[str], plan: SlicePlan, parts: int) -> str:
    text = Reason.of("sliced_layers", count=len(plan.paths()), parts=parts)
    whole = sorted(set(wanted) - plan.paths())
    if not whole:
        return text
    return Reason.of("unsliced_layers", sliced=text, layers=abridge([*map(repr, whole)]))
