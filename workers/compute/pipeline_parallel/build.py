"""Construction of a rank's pipeline stages from a built program."""

from collections.abc import Iterator, Sequence

from workers.collectives.row import Row
from workers.compute.engine.evaluation import batches_of_each_size
from workers.compute.engine.model import Array
from workers.compute.optimizers.sharding import Placement
from workers.compute.pipeline_parallel.model import StagedModel
from workers.compute.pipeline_parallel.partition import find_stages
from workers.data.feed import Feed
from workers.numerics.sampling import Sampling
from workers.numerics.schedules import runs_of
from workers.program import Program
from workers.storage.folder import open_storage
from workers.storage.lineage import folder
from workers.wire.protocol import Work


def build_stages(
    work: Work, program: Program, feed: Feed, sampling: Sampling, row: Row, placement: Placement
) -> StagedModel:
    """Return this rank's pipeline stages. Raises ProgramError if the network cannot be partitioned."""
    layout = work.layout
    # Cell costs depend on the tensor-parallel degree.
    name = "-".join(map(str, ("cut-into", layout.stages * runs_of(layout.schedule), layout.tensor, *layout.speeds)))
    key = f"{folder(work.job)}/{name}.json"
    batches = [*_batches(program, feed, sampling)]
    stages = find_stages(program, batches, placement.mesh, open_storage(work.storage), key)
    return StagedModel(program, row, placement, stages, work.precision)


def _batches(program: Program, feed: Feed, sampling: Sampling) -> Iterator[Sequence[Array]]:
    """Yield one batch of each size that a training or an evaluation has."""
    last = sampling.steps_per_epoch - 1
    known: set[int] = set()
    for ids in (sampling.ids(0, 0), sampling.ids(last, sampling.occupied(last) - 1)):
        if len(ids) not in known:
            known.add(len(ids))
            yield feed.fetch(ids, 0).arrays
    for arrays in batches_of_each_size(program, sampling.shard_batch):
        if len(arrays[0]) not in known:
            known.add(len(arrays[0]))
            yield arrays
