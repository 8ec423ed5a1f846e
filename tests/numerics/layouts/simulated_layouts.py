"""Training of tests/programs/patterns with all ranks of a layout in one process.

A rank has memory for its own parameters only, and all micro-batches are in flight at once. Usage: simulated_layouts
CASES TARGET. Both are pickle files: a list of (params, mode, layouts), and for each a list of outcomes. A mode is
EXECUTION[:RECOMPUTE]. A layout has the fields of Layout, or `stages: 0` for the most that the network allows.
"""

import gc
import pickle
import random
import sys
import tempfile
import traceback
from contextlib import nullcontext
from functools import partial
from itertools import pairwise
from pathlib import Path

import msgspec
import numpy as np

from tests.unit.workers.collectives.test_collectives import members, together
from workers.collectives.group import Outgoing
from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.errors import ProgramError
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.wire.activity import ActivityPage
from workers.common.wire.protocol import Layout
from workers.compute.transport.pipeline import to_array
from workers.numerics.flat_buffer import aligned_zeros
from workers.numerics.mesh import Mesh, find_groups
from workers.numerics.placement import choose_stages, list_cuts
from workers.rank.preparation import prepare
from workers.rank.preparation.blocks import BlockPartitioner
from workers.rank.preparation.loading import assemble

CODE = Path(__file__).parents[2] / "programs/patterns"


def prepare_block_ranks(partitioner, initial, fields, choice):
    """Return each rank's step loop, and a context in which the parameters have that rank's memory."""
    program = partitioner.program
    ranks = []
    layout, ranges = draw_stages(program.traced.trace, fields, choice)
    for mesh_position in range(layout.ranks):
        program.blocks.store.retain(program._replicated)
        program._initial = initial
        tp_group = TensorParallelGroup()
        executor = program.create_executor(Mesh(layout, mesh_position), ranges, tp_group, None)
        step = assemble(partitioner.loaded, executor, tp_group, {}, None).step
        ranks.append((step, partial(program.blocks.store.substituting, dict(program.blocks.store.arrays))))
    return ranks


def draw_stages(trace, fields, choice):
    """Return a layout and its stage boundaries, which are random instead of depending on timings."""
    cuts = list_cuts(trace)
    starts = [begin for begin, end in pairwise(cuts) if any(call.parameters for call in trace.calls[begin:end])]
    layout = Layout(**fields | ({"stages": max(2, len(starts))} if fields.get("stages") == 0 else {}))
    count = len(choose_stages(trace, Mesh(layout)))
    return layout, tuple(pairwise([0, *sorted(choice.sample(starts[1:], count - 1)), cuts[-1]]))


def prepare_graph_ranks(work, fields):
    layout = Layout(**fields)
    with tempfile.TemporaryDirectory() as storage:
        works = (
            msgspec.structs.replace(work, layout=layout, mesh_position=n, storage=storage) for n in range(layout.ranks)
        )
        return [(prepare(each).step, nullcontext) for each in works]


def run_passes(pipeline, index, page):
    """Accumulate a step's micro-batches on each pipeline rank, and return their results."""
    micro_batches = range(pipeline[0][0].sampling.shards)
    count = pipeline[0][0].model.mesh.stage_count
    sums = [step._create_accumulator(index, (0, len(micro_batches))) for step, _ in pipeline]
    passed = [None for _ in micro_batches]
    results = []
    for name, stages in (("forward", range(count)), ("backward", reversed(range(count)))):
        for run, rank in (divmod(stage, len(pipeline)) for stage in stages):
            step, activate = pipeline[rank]
            with activate():
                for micro_batch in micro_batches:
                    batch = step._load(index, sums[rank], page, step._fetch, micro_batch, run)
                    found = getattr(step.executor, name)(batch, run, passed[micro_batch])
                    results += [found] if name == "backward" else []
                    found = found.boundary if name == "backward" else found
                    passed[micro_batch] = None if found is None else to_array(found).copy()
    return [each.finish()[0, len(micro_batches)] for each in sums], results[: len(micro_batches)]


def sum_tied(steps):
    def act(rank, group):
        steps[rank.rank].sum_tied(group, find_groups(rank.plan, rank.rank))
        group.exchange(dict.fromkeys(group.links, Outgoing(b"")), dict.fromkeys(group.links, ()))

    if len(steps) == 1 or not steps[0].model.tied:
        steps[0].sum_tied()
        return
    with members(len(steps), layout=Layout(stages=len(steps))) as ranks:
        assert together(ranks, act) == [None] * len(steps)


def train(ranks, steps, page):
    """Return the final weights. The ranks of a ZeRO-1 group get the first one's gradients."""
    stages = ranks[0][0].model.mesh.layout.stages
    pipeline = [step for step, _ in ranks[:stages]]
    for index in range(steps):
        totals, results = run_passes(ranks[:stages], index, page)
        divisors = {"gradient": sum(each.weight for each in results), "mean": pipeline[0].feed.length}
        for step, total in zip(pipeline, totals, strict=True):
            for each in step.model.layout.sections:
                step.model.reduced[each.begin : each.end] = total[each.begin : each.end] / np.float32(
                    divisors[each.kind]
                )
            step.release([total])
        sum_tied(pipeline)
        for mesh_position, (step, activate) in reversed([*enumerate(ranks)]):
            step.model.reduced[:] = pipeline[mesh_position % stages].model.reduced
            with activate():
                step.apply(index)
        for stage in range(stages):
            gather_weights([step.model for step, _ in ranks[stage::stages]])
    return collect_weights([step.model for step, _ in ranks])


def gather_weights(models):
    for owner, share in zip(models, models[0].update.shares, strict=True):
        for model in models:
            for name in share:
                model.views[name][...] = owner.views[name]


def collect_weights(models):
    weights = {}
    for model in models:
        for name in model.weight_names():
            first = weights.setdefault(name, model.views[name].copy())
            assert first.tobytes() == model.views[name].tobytes(), f"the ranks' copies of {name} differ"
    return weights


def attempt(run):
    """Return the result, or the text of a refusal or a crash."""
    try:
        return run()
    except ProgramError as error:
        return str(error)
    except Exception:  # noqa: BLE001 - the test reports it
        return traceback.format_exc()[-2000:]


def run_case(page, params, mode, layouts):
    """Return the final weights in each layout. The layouts share the trace and the compiled blocks."""
    fields = dict(zip(("execution", "recompute"), mode.split(":"), strict=False), params=params)
    work = work_of(checked(read_spec(CODE) | fields, 1), CODE, 0, "")
    choice = random.Random(str(params))
    if work.execution == "graph":
        make_ranks = partial(prepare_graph_ranks, work)
    elif isinstance(partitioner := attempt(partial(BlockPartitioner, work, aligned_zeros)), str):
        return [partitioner] * len(layouts)
    else:
        make_ranks = partial(prepare_block_ranks, partitioner, partitioner.program._initial, choice=choice)
    return [attempt(lambda each=each: train(make_ranks(each), work.steps, page)) for each in layouts]


def main():
    found = []
    with tempfile.TemporaryDirectory() as scratch:
        page = ActivityPage(Path(scratch) / "phase")
        for case in pickle.loads(Path(sys.argv[1]).read_bytes()):
            gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
            found.append(run_case(page, *case))
    Path(sys.argv[2]).write_bytes(pickle.dumps(found))


if __name__ == "__main__":
    main()
