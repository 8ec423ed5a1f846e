"""Cost profile of a program on this machine, printed as JSON for `muster plan`.

In graph mode, the program is built as in training, once unpartitioned and once as a tensor-parallel partition. With
`--of-work`, a host supplies the job configuration on standard input (workers/host/cost_profiler.py).
"""

import argparse
import gc
import os
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import psutil

from workers.collectives.links import Listener
from workers.collectives.timing import pair_of, time_link
from workers.common.error_text import summarize
from workers.common.errors import WorkerError
from workers.common.messages.reason import Reason
from workers.common.profiler_process import encode_error, refuse_too_large
from workers.common.storage.checkpoints.lineage import put_result, survey_key
from workers.common.storage.retrying import open_job_storage
from workers.common.wire.costs import CellCost, Cost, Survey
from workers.common.wire.forks import JOB_PYTHONPATH
from workers.common.wire.protocol import Layout, Work, decode
from workers.common.wire.reports import Result
from workers.compute.cells.chain import chain_of, is_chain
from workers.compute.engine.step import Step
from workers.compute.graph.partition import make_dummy_tensor, make_last_stage_runner, profile_cells
from workers.compute.optimizers.sharding import UnshardableOptimizer
from workers.memory.system import drop_library_pages
from workers.numerics.flat_buffer import aligned_zeros
from workers.numerics.state import Array
from workers.rank.host_channel import HostChannel
from workers.rank.preparation import prepare
from workers.rank.preparation.loading import explaining_errors
from workers.rank.preparation.machine_costs import Slowdown, complete_profile, time_fastest
from workers.rank.profiling.contention import (
    Others,
    create_micro_batch_runner,
    measure_contention,
    start_load_generators,
)
from workers.rank.profiling.interleaved_timing import time_interleaved

TIMING_SECONDS = 3.0
"""How long micro-batches are timed."""


@dataclass(frozen=True, slots=True)
class Variant:
    """The compiled program, either whole or as one tensor-parallel partition."""

    engine: Step
    work: Work
    batch: Sequence[Array]
    activation_bytes: int


def survey(work: Work, others: Others = ()) -> Survey:
    """Build and profile a program. Raise ProgramError if the build fails.

    `others` are load generators for measuring CPU contention on an otherwise idle machine.
    """
    # Artificial delays are modelled separately, because sleeping ranks do not compete for cores.
    unpartitioned = msgspec.structs.replace(work, layout=Layout(), mesh_position=0, pace_seconds=0.0)
    measure = _profile_graphs if work.execution == "graph" else _profile_blocks
    profile = measure(unpartitioned, others)
    return complete_profile(profile, work, len(os.sched_getaffinity(0)) if others else 0)


def run_planning_job(work: Work, channel: HostChannel, listener: Listener) -> None:
    """Run a rank of a planning job (`goal: plan`), which stores a cost profile instead of training.

    The first rank builds the program as for training, so it reports the same errors. A rank on a second node takes part
    only in the link measurement.
    """
    channel.update_report(state="ready", address=listener.address)
    plan = channel.wait_plan(0)
    pair = pair_of(plan)
    is_first = plan.members[0].host == work.host
    link = None
    if pair is not None and pair.member(work.host) is not None:
        link = time_link(pair, work.host, listener)
    if not is_first:
        channel.wait_plan(plan.generation)  # blocks until the host terminates this rank
        return
    channel.update_report(state="building")
    storage = open_job_storage(work.storage)
    empty_result = Result(0, 0, {}, "", "", 0)
    storage.put(survey_key(work.job), msgspec.json.encode(msgspec.structs.replace(survey(work), link=link)))
    put_result(storage, work.job, msgspec.to_builtins(empty_result))
    channel.update_report(state="finished", generation=plan.generation, lived=plan.generation, result=empty_result)


def _profile_blocks(work: Work, others: Others) -> Survey:
    from ..preparation.block_costs import profile_blocks  # older versions of MindSpore cannot import them
    from ..preparation.blocks import BlockPartitioner

    drop_library_pages()
    with explaining_errors(Path(work.code)):
        traced = BlockPartitioner(work, aligned_zeros)
    return profile_blocks(traced.program, traced.memory, lambda run: measure_contention(others, work, run)[1])


def _profile_graphs(work: Work, others: Others) -> Survey:
    process_bytes = _read_rss()
    prepared = prepare(work, for_planning=True)
    whole = prepared.step
    obstacle = prepared.sharding_obstacle
    refuse_too_large(sum(item.nbytes for item in whole.model.weights))
    variants = [_compile(whole, work)]
    if whole.model.program.on_gradients is not None:
        obstacle = Reason.of("heard_optimizer_on_gradients")
    tensor_degree = 1 if obstacle else whole.tp_group.most
    tensor_obstacle = ""
    if tensor_degree > 1 and work.device != "cpu":
        tensor_degree = 1
        tensor_obstacle = Reason.of("device_graph_tensor", kind=work.device.upper())
    if tensor_degree > 1:
        work = msgspec.structs.replace(work, layout=Layout(tensor=tensor_degree))
        try:
            variants.append(_compile(prepare(work).step, work))
        except UnshardableOptimizer as error:
            tensor_degree = 1
            tensor_obstacle = error.reason
    costs = _measure_costs(variants, others)
    whole_cost = costs[0]
    partition_cost = costs[1] if tensor_degree > 1 else None
    result = Survey(whole_cost, tensor_degree, partition_cost, process_bytes, 0.0, work.shards)
    return msgspec.structs.replace(result, sharding_obstacle=str(obstacle), tensor_obstacle=str(tensor_obstacle))


def _compile(engine: Step, work: Work) -> Variant:
    """Compile everything that will be timed, and measure the activation memory."""
    batch = engine.feed.fetch(engine.sampling.ids(0, 0), 0).arrays
    growth = _measure_rss_growth(lambda: engine.compute_loss(batch))
    create_micro_batch_runner(engine)()
    activation_bytes = _measure_activations(engine, batch, growth)
    engine.apply()
    return Variant(engine, work, batch, activation_bytes)


def _measure_costs(variants: Sequence[Variant], others: Others) -> list[Cost]:
    """Time the variants together: the choice of a layout depends on the ratio of their times."""
    runs = [create_micro_batch_runner(variant.engine) for variant in variants]
    contention = (measure_contention(others, variant.work, run) for variant, run in zip(variants, runs, strict=True))
    means, slowdowns = zip(*contention, strict=True)
    if not slowdowns[0]:
        micro_batch_seconds = time_interleaved(runs, TIMING_SECONDS)
    else:  # The machine is otherwise idle, so the mean predicts a step better than the minimum.
        ratios = time_interleaved(runs, TIMING_SECONDS) if len(runs) > 1 else [1.0]
        micro_batch_seconds = [means[0] * ratio / ratios[0] for ratio in ratios]
    updates = time_interleaved([variant.engine.apply for variant in variants], 0.0)
    return [_build_cost(*each) for each in zip(variants, micro_batch_seconds, updates, slowdowns, strict=True)]


def _build_cost(variant: Variant, micro_batch: float, update: float, slowdown: Slowdown) -> Cost:
    engine = variant.engine
    state = sum(engine.model.transfer.get_value(name).nbytes for name in engine.model.views)
    cells, loss = _measure_cells(engine, variant.batch, micro_batch)
    return Cost(cells, micro_batch, update, state, variant.activation_bytes, next(engine.tp_group.sums), loss, slowdown)


def _measure_activations(engine: Step, arrays: Sequence[Array], first_growth: int) -> int:
    """Return a micro-batch's activation memory in bytes. Fall back to the RSS growth of the first run."""
    half = [array[: (len(array) + 1) // 2] for array in arrays]
    double = [np.concatenate((item, item)) for item in arrays]
    try:
        # A half batch reuses freed activation memory, so its growth measures the overhead of one more graph.
        graph_bytes = _measure_rss_growth(lambda: engine.compute_loss(half))
        return max(0, _measure_rss_growth(lambda: engine.compute_loss(double)) - graph_bytes)
    except Exception:  # noqa: BLE001 - MindSpore raises many error types for an unsupported batch size
        return first_growth


def _measure_cells(engine: Step, arrays: Sequence[Array], micro_batch: float) -> tuple[tuple[CellCost, ...], float]:
    """Return each cell's cost, and the seconds spent in the loss."""
    program = engine.model.program
    if not is_chain(program.network) or program.loss is None or program.on_gradients is not None:
        return (CellCost(micro_batch, sum(item.nbytes for item in engine.model.weights), 0),), 0.0
    cells = list(chain_of(program, "layout.stages").values())
    forms, seconds = profile_cells(cells, [arrays])  # in training mode, since dropout takes time
    boundaries = forms[len(arrays[0])]
    trained = {item.name for item in engine.model.weights}
    untrained = set(engine.model.weight_names()) - trained
    trained_bytes = [_count_parameter_bytes(cell, trained) for cell in cells]
    frozen_bytes = [_count_parameter_bytes(cell, untrained) for cell in cells]
    output_bytes = [int(np.prod(shape)) * np.dtype(kind).itemsize for kind, shape in boundaries[1:]]
    loss_seconds = 0.0
    if len(cells) > 1 and trained_bytes[-1]:
        batch = make_dummy_tensor({0: boundaries[-2]}, 0), *arrays[1:]
        run = make_last_stage_runner(program, engine.model.weights, batch)
        last_cell_share = seconds[-1] / sum(seconds)
        loss_seconds = max(0.0, time_fastest(run) - last_cell_share * micro_batch) / (1 - last_cell_share)
    costs = tuple(CellCost(*each) for each in zip(seconds, trained_bytes, output_bytes, frozen_bytes, strict=True))
    return costs, loss_seconds


def _count_parameter_bytes(cell: Any, names: set[str]) -> int:
    return sum(item.nbytes for item in cell.get_parameters() if item.name in names)


def _measure_rss_growth(run: Callable[[], object]) -> int:
    """Return the RSS growth in bytes caused by `run`."""
    before = _read_rss()
    run()
    return _read_rss() - before


def _read_rss() -> int:
    return int(psutil.Process().memory_info().rss)


def _read_folder_work(folder: Path, changes: Sequence[str], scratch: str) -> Work:
    # Imported here because it needs PyYAML, which a job's own Python may lack.
    from ...common.local_spec import LocalFailed, checked, ranks_of, read_spec, work_of

    try:
        fields = read_spec(folder, changes)
        ranks_of(fields)  # the layout is not used, but must be valid
        spec = checked(fields | {"layout": {}}, 1)
    except LocalFailed as error:
        raise WorkerError(str(error)) from error
    os.environ[JOB_PYTHONPATH] = spec.environment.get("PYTHONPATH", "")
    return work_of(spec, (folder if folder.is_dir() else folder.parent).resolve(), 0, scratch)


def _read_job_work() -> Work:
    """Read the work of a running job, and make this process the first choice of the out-of-memory killer.

    Its CPU priority stays that of the ranks: at a lower one it would mostly time its wait for a core.
    """
    Path("/proc/self/oom_score_adj").write_text("1000")
    return decode(Work, sys.stdin.buffer.read())


def main() -> int:
    """Process entry."""
    parser = argparse.ArgumentParser(prog="python -m workers.rank.profiling.cost_profile", description=__doc__)
    parser.add_argument("folder", type=Path, nargs="?")
    parser.add_argument("--of-work", action="store_true", help="measure the work that comes on the standard input")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    arguments = parser.parse_args()
    del sys.argv[1:]  # user code may parse the command line
    gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
    output = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # keep the program's output out of the JSON
    with tempfile.TemporaryDirectory(prefix="muster-survey-") as scratch:
        try:
            work = (
                _read_job_work() if arguments.of_work else _read_folder_work(arguments.folder, arguments.set, scratch)
            )
            os.chdir(scratch)  # MindSpore writes dump files to the working directory on failure
            # Ranks with their own accelerators do not compete, and load generators could not share this one.
            measures_contention = not arguments.of_work and work.device == "cpu"
            load_generators = start_load_generators() if measures_contention else nullcontext(())
            with load_generators as others:
                output.write(msgspec.json.encode(survey(work, others)))
        except WorkerError as error:
            output.write(encode_error(Reason.from_error(error)))
            return 1
        except Exception as error:  # noqa: BLE001 - the user's code may raise anything, and MindSpore writes pages
            summary = summarize(f"{type(error).__name__}: {error}")
            output.write(encode_error(Reason(summary.partition("\n")[0], summary.parts)))
            return 1
        finally:
            output.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
