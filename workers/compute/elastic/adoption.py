"""Runs an elastic script up to its `Model.train` call, and derives the job's program and settings from that call."""

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import msgspec
import numpy as np
from mindspore import Parameter, Tensor

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Work
from workers.compute.device.convolutions import has_convolution_layers, select_convolutions
from workers.compute.device.cpu import avoid_reference_convolution
from workers.compute.device.runtime import choose_device, is_cpu_target, is_graph_mode, set_graph_mode
from workers.compute.elastic.callbacks import CallbackLoop, refuse_callbacks
from workers.compute.elastic.data_state import refuse_data_state
from workers.compute.elastic.interception import TrainCall, intercept_training
from workers.compute.elastic.last_worker import LastWorker
from workers.compute.elastic.splitting import CellSplitter, Split
from workers.compute.elastic.thread import ScriptThread
from workers.compute.elastic.training_objects import TrainingObjects
from workers.compute.elastic.workspace import Workspace
from workers.compute.elastic.world import World
from workers.compute.internals.training_loop import get_train_network
from workers.compute.loading.building import with_samples
from workers.compute.loading.context import prepare_adoption
from workers.compute.script import running
from workers.compute.script.device import guard_target
from workers.data.arrangement import arrange_data, create_sampling
from workers.data.feed import Feed
from workers.data.script_data import WorkerData, divide_data
from workers.data.seeding import preserving_generators
from workers.numerics.policies.loss_scale import find_divisor
from workers.numerics.sampling import Sampling
from workers.program import Program

HISTORY = "muster_history"
"""A ring buffer in the training state with the cell's outputs, from which callbacks catch up after a failure."""
HISTORY_STEPS = 2048


@dataclass(frozen=True, slots=True)
class AdoptedScript:
    """A script that waits in its training call."""

    work: Work
    """The job, with the script's execution mode, micro-batch size and length."""
    thread: ScriptThread
    workspace: Workspace
    callbacks: CallbackLoop
    split: Split
    training: TrainingObjects


def adopt_script(work: Work) -> AdoptedScript:
    """Make the script the program that `call_build` returns in this process. Raises ProgramError if it is refused."""
    choose_device(work.threads, kind=work.device, pins_threads=not work.legacy_numerics)
    select_convolutions(work)
    adopt = prepare_adoption(work)
    last_worker = LastWorker(work, _run_to_training)
    workspace, thread, world, call = _run_to_training(work, is_reference=False)
    refuse_callbacks(call)
    training = TrainingObjects(call)
    cell = get_train_network(call.model).set_train()
    if is_cpu_target() and work.convolutions == "plain" and has_convolution_layers(cell):
        avoid_reference_convolution()
    cell.init_parameters_data()
    splitter = CellSplitter(thread, cell, work.shards, call.where)
    ask_last = partial(last_worker.summarize, workspace.root)
    data = divide_data(call.arguments["train_dataset"], work.shards, call.where, ask_last)
    epoch_steps = call.sink_size or data.batch_count
    work = _apply_call(work, data, epoch_steps * (call.arguments["epoch"] - call.arguments["initial_epoch"]))
    refuse_data_state(data.dataset, cell, work.steps or 0, call.where)
    read_batch, sampling = _create_reader(work, Program(splitter.network, lambda _: None, data.dataset))
    split = splitter.split(map(read_batch, _list_example_steps(sampling)), world.collectives)
    history = Parameter(np.zeros((HISTORY_STEPS, len(split.followed)), np.float32), HISTORY, requires_grad=False)
    program = replace(split.program, dataset=data.dataset, extra_state=[*split.program.extra_state, history])
    callbacks = CallbackLoop(call, thread, world, splitter.network, data, read_batch, work.seed)
    callbacks.refuse_blind_stop(split.unknown)
    adopt(
        program,
        [
            *_list_notes(work, world, splitter),
            *(_explain_gradient_scale(sampling, call.where) if splitter.assumes_linearity else ()),
            *data.notes,
            *workspace.outside.take_notes(),
            *callbacks.list_notes(split.outputs, split.unknown),
        ],
    )
    return AdoptedScript(work, thread, workspace, callbacks, split, training)


def _run_to_training(
    work: Work, *, is_reference: bool, worker: int = 0, original: Path | None = None
) -> tuple[Workspace, ScriptThread, World, TrainCall]:
    workspace = Workspace(work.code, original)
    thread = ScriptThread(work.elastic_script, workspace.folder)
    world = World(work.shards, thread.name_caller, thread.refuse, worker)
    guard_target(work.device, is_on_cpu=is_reference)
    intercept_training(thread, work.shards)
    python_path = os.environ.get("PYTHONPATH", "")
    running.set_up_environment(thread.folder, has_path="PATH" in work.environment)
    os.environ["PYTHONPATH"] = os.pathsep.join([python_path, os.environ["PYTHONPATH"]])  # child processes need Muster
    set_graph_mode(False)  # MindSpore's default
    with workspace.starting(work, is_permanent=is_reference or bool(work.replay)):
        call = thread.start()
    if call is None:
        raise ProgramError(Reason.of("elastic_no_call", script=running.entry_name(work.elastic_script)))
    world.begin_training()
    return workspace, thread, world, call


def _apply_call(work: Work, data: WorkerData, steps: int) -> Work:
    return msgspec.structs.replace(
        work,
        execution="graph" if is_graph_mode() else "eager",
        is_execution_default=False,
        shard_batch=data.batch_size,
        shuffle=False,  # the dataset has the workers' own order
        steps=steps,
    )


def _create_reader(work: Work, program: Program) -> tuple[Callable[[int], list[Tensor]], Sampling]:
    """Return a function that reads the batch of worker 0, given a step's index, and the order of the samples."""
    with preserving_generators():
        program = arrange_data(with_samples(program), shuffle=work.shuffle, batch=work.shard_batch, seed=work.seed)
        feed = Feed(program.dataset, program, work.seed)
        sampling = create_sampling(work, program, feed)

    def read_batch(index: int) -> list[Tensor]:
        with preserving_generators():
            return [Tensor(array) for array in feed.fetch(sampling.ids(index, 0), sampling.epoch_of(index)).arrays]

    return read_batch, sampling


def _list_example_steps(sampling: Sampling) -> list[int]:
    """Return the indices of the first two steps, and of an epoch's last if its batches are smaller."""
    return [0, 1] if len(sampling.list_ids_of_each_size()) == 1 else [0, 1, sampling.steps_per_epoch - 1]


def _explain_gradient_scale(sampling: Sampling, where: Reason) -> Iterator[Reason]:
    """The exact scale would change the bits of every linear hook, so the user is told instead."""
    if sizes := [len(ids) for ids in sampling.list_ids_of_each_size() if len(ids) != find_divisor(len(ids))]:
        yield Reason.of("elastic_scaled_gradients", where=where, size=sizes[0], divisor=int(find_divisor(sizes[0])))


def _list_notes(work: Work, world: World, splitter: CellSplitter) -> Iterator[Reason]:
    sizes = {"workers": work.shards, "size": work.shard_batch, "batch": work.shards * work.shard_batch}
    yield Reason.of(Code.ELASTIC_ADOPTED, **sizes, steps=work.steps)
    yield from splitter.notes
    if work.shards == 1:
        return
    own = splitter.list_collectives()
    if not own:
        yield Reason.of("elastic_averaged", workers=work.shards)
    if others := [each for each in world.collectives if not any(each is cell for cell in own)]:
        yield Reason.of("elastic_one_worker", where=others[0].where)
