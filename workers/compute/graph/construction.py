"""Construction of a rank's model and graphs for the graph executor."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from mindspore import Parameter, nn

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.lineage import folder
from workers.common.storage.retrying import open_job_storage
from workers.common.wire.protocol import Precision, Work
from workers.compute.cells.barriers import insert_barriers
from workers.compute.cells.graphs import Evaluate, Gradient
from workers.compute.cells.precision import COMPUTE_DTYPES, enable_mixed_precision
from workers.compute.device.arithmetic import adds_like_host
from workers.compute.device.arrays import LINK, to_numpy_type
from workers.compute.engine.evaluation import batches_of_each_size
from workers.compute.engine.model import Model
from workers.compute.engine.network import Network
from workers.compute.graph.executor import GraphExecutor, StageGraphs
from workers.compute.graph.partition import WHOLE, Stage, find_stages, select_stages
from workers.compute.graph.stage_graphs import LastStage, StageBackward, StageForward
from workers.compute.optimizers.memory import align_parameters
from workers.compute.optimizers.sharding import shard_optimizer
from workers.compute.optimizers.unsharded import UnshardedNetwork
from workers.data.feed import Feed
from workers.numerics.mesh import Mesh
from workers.numerics.sampling import Sampling
from workers.numerics.state import Array
from workers.program import Program


def plan_stages(work: Work, program: Program, feed: Feed, sampling: Sampling) -> tuple[Stage, ...]:
    """Return this rank's virtual stages. Raises ProgramError if the network cannot be partitioned."""
    layout = work.layout
    if layout.stages == 1:
        return (WHOLE,)
    mesh = Mesh(layout, work.mesh_position)
    # Cell costs depend on the tensor-parallel degree.
    key_fields = ("cut-into", mesh.stage_count, layout.tensor, *layout.speeds)
    key = f"{folder(work.job)}/{'-'.join(map(str, key_fields))}.json"
    batches = [*_fetch_each_size(program, feed, sampling)]
    return find_stages(program, batches, mesh, open_job_storage(work.storage), key)


def create_graph_executor(
    program: Program,
    unsharded: UnshardedNetwork,
    mesh: Mesh,
    stages: Sequence[Stage],
    precision: Precision,
    tp_group: TensorParallelGroup,
) -> GraphExecutor:
    """Restrict the program to `stages`, and create their optimizer and graphs."""
    if LINK.is_copying and tp_group.ranks > 1:
        _require_host_sums(precision)
    network = Network(program)
    all_stages = network.list_parameters()
    cells = [program.network]
    if stages[0] is not WHOLE:
        program, cells = select_stages(program, stages)
        network.restrict(program)
    for cell in cells:
        insert_barriers(cell)
        enable_mixed_precision(cell, precision)
    network.set_train()
    held = network.list_parameters()
    update = shard_optimizer(program, unsharded, mesh, held, all_stages)
    if not LINK.is_copying:
        align_parameters([*held, *update.optimizer.get_parameters()])
    model = Model(network, held, update, mesh, precision, tp_group.zeros)
    weights = [*model.weights, *_require_frozen_gradients(model, unsharded)]
    pairs = [*zip(stages, cells, strict=True)]
    return GraphExecutor(model, lambda: [_make_graphs(model, stage, cell, weights) for stage, cell in pairs], tp_group)


def _require_host_sums(precision: Precision) -> None:
    """A graph adds a rank's partitions on the device, and the host adds those of different ranks."""
    for compute in ("fp32", precision.compute):
        if not adds_like_host(to_numpy_type(COMPUTE_DTYPES[compute])):
            raise ProgramError(Reason.of("refused_device_sums", type=compute))


def _require_frozen_gradients(model: Model, unsharded: UnshardedNetwork) -> list[Parameter]:
    """Mark and return the frozen parameters whose gradients are computed and then discarded.

    Otherwise the compiler would prune, on a rank with frozen partitions, all-reduces that its peers wait in.
    """
    if model.mesh.layout.tensor == 1:
        return []
    names = unsharded.find_unevenly_frozen(model.update.trained) - model.buffers.keys()
    frozen = [item for item in model.network.list_parameters() if item.name in names and item.is_floating_point()]
    for item in frozen:
        item.requires_grad = True
    return frozen


def _make_graphs(model: Model, stage: Stage, cells: nn.Cell, differentiated: Sequence[Parameter]) -> StageGraphs:
    program = replace(model.program, network=cells)
    roots = (cells, *model.network.roots[1:]) if stage.is_last else (cells,)
    names = {item.name for root in roots for item in root.get_parameters()}
    weights = [item for item in differentiated if item.name in names]
    readers = model.network.loss_readers
    if stage.is_last:
        forward = None
        evaluation = Evaluate(program, readers[False])
        gradient_class = Gradient if stage.is_first else LastStage
        gradient = gradient_class(program, weights, readers[True], model.scaling)
    else:
        forward = StageForward(cells).set_train()
        evaluation = StageForward(cells)
        gradient = StageBackward(cells, weights, is_first=stage.is_first)
    return StageGraphs(stage, program, forward, gradient.set_train(), evaluation.set_train(False), weights, names)


def _fetch_each_size(program: Program, feed: Feed, sampling: Sampling) -> Iterator[Sequence[Array]]:
    """Yield one batch of each size that a training or an evaluation has."""
    known: set[int] = set()
    training = [feed.fetch(ids, 0) for ids in sampling.list_ids_of_each_size()]
    if (rows := len(training[0].arrays[0])) != len(training[0].ids):  # the stages' boundaries are sized by samples
        raise ProgramError(Reason.of("refused_stage_rows", found=rows, wanted=len(training[0].ids)))
    for arrays in (*(batch.arrays for batch in training), *batches_of_each_size(program, sampling.shard_batch)):
        if len(arrays[0]) not in known:
            known.add(len(arrays[0]))
            yield arrays
