"""Program loading for all execution modes: calls `build`, and creates the step loop and the training state."""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.errors import ProgramError, WorkerError
from workers.common.jobfolder.misspelling import notes_of
from workers.common.messages.reason import Reason
from workers.common.wire.activity import ActivityPage
from workers.common.wire.devices import SIMULATION_VARIABLE
from workers.common.wire.protocol import Work
from workers.compute.blocks.reachable import list_reachable_functions
from workers.compute.cells.chain import find_noted_repeat
from workers.compute.cells.parameters import get_root_cells
from workers.compute.checks.probe import numeric_class
from workers.compute.device.convolutions import describe_convolutions, select_convolutions
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.runtime import (
    choose_device,
    describe_mindspore,
    get_device,
    is_cpu_target,
    reset_modes,
    set_mode,
)
from workers.compute.engine.executor import Executor
from workers.compute.engine.step import Step
from workers.compute.internals.thread_pools import describe_thread_limit, run_kernels_inline
from workers.compute.loading.building import build
from workers.compute.loading.error_hints import of_build, of_graph
from workers.compute.loading.export_checks import resolve_export
from workers.compute.loading.initialization import build_for_execution
from workers.compute.loading.prefetching import create_safeguards
from workers.compute.loading.pretrained import describe_untrained_predictions, describe_unused_tensors
from workers.compute.optimizers.factory import compare_rate, compare_schedule
from workers.compute.tensor_parallel.origins import find_origins, record_loss_names
from workers.compute.tensor_parallel.sums import Sum
from workers.compute.tensor_parallel.vocabulary import refuse_uncompilable_cells
from workers.conformance.recorder import ProgramInventory
from workers.data.arrangement import (
    arrange_data,
    create_sampling,
    list_data_notes,
    list_mixture_notes,
    may_differ_from_release,
)
from workers.data.digests import code_digest
from workers.data.evaluation_batches import check_metric_names
from workers.data.feed import Feed
from workers.data.prefetch.loader import Loader
from workers.data.rollouts import Rollouts, check_monitor
from workers.numerics.averaging import describe_average
from workers.numerics.numeric_class import REPEATED_CELL, generalize_cpu
from workers.numerics.sampling import Sampling
from workers.numerics.state import Array, State
from workers.program import Program
from workers.rank.resharding import Partitioner
from workers.rank_hooks import RankHooks
from workers.weights.huggingface.metadata import PendingMetadata
from workers.weights.index import Origins

STARTUP_MICRO_BATCHES = 4


@dataclass(frozen=True, slots=True)
class LoadedProgram:
    """The user's program and its data, before they are partitioned."""

    work: Work
    program: Program
    hooks: RankHooks
    feed: Feed
    sampling: Sampling
    device: Mapping[str, str]
    loss_names: Mapping[int, str]
    notes: list[str]
    export: PendingMetadata | None
    inventory: ProgramInventory

    def read_numeric_class(self) -> dict[str, str]:
        """Return the properties that determine bitwise results. This reads samples."""
        # Data is not read again for this: the host has verified uploads against their digests.
        has_data = self.work.data or self.work.data_paths
        code = code_digest(Path(self.work.code), "*.py" if has_data else "*")
        properties = numeric_class(code, self.feed, self.sampling, self.work.threads)
        if may_differ_from_release(self.program, self.work.shard_batch):
            properties["data"] += ", corrected evaluation"  # a job of 0.3.0 then gets an UPGRADED event
        properties["data"] = ", ".join([properties["data"], *sorted(self.hooks.data_marks)])
        if path := find_noted_repeat(get_root_cells(self.program)):
            properties[REPEATED_CELL] = path
        properties |= {"mode": self.work.execution, **self.device, **self.hooks.numeric_class}
        # A simulated accelerator keeps its name, from which the controller reads the job's kind of device.
        runs_on_any_cpu = self.hooks.is_cpu_independent and self.work.device == "cpu"
        return generalize_cpu(properties) if runs_on_any_cpu else properties


@dataclass(frozen=True, slots=True)
class Prepared:
    """A built program that can train."""

    step: Step
    state: State
    """The initial training state."""
    numeric_class: dict[str, str]
    """The software and hardware properties that determine bitwise results."""
    notes: list[str]
    """Warnings for the program's author."""
    origins: Origins
    inventory: ProgramInventory
    run_probe: Callable[["Prepared", ActivityPage], dict[str, str]]
    sharding_obstacle: str = ""
    """With `for_planning`: why the program supports data parallelism only, if so."""
    partitioner: "Partitioner[Prepared] | None" = None
    """Builds this program for other layouts. None in graph mode, where that takes another process."""
    export: PendingMetadata | None = None

    def probe(self, page: ActivityPage) -> dict[str, str]:
        """Run the reproducibility probe, and return the digests on which ranks must agree."""
        return self.run_probe(self, page)


def load_program(work: Work, tp_group: TensorParallelGroup) -> LoadedProgram:
    """Configure MindSpore, and call the user's `build`."""
    device = choose_device(work.threads, kind=work.device, pins_threads=not work.legacy_numerics)
    device = {**device, **select_convolutions(work)}
    is_on_cpu = is_cpu_target()
    may_run_inline = work.execution != "graph" and work.threads == 1 and is_on_cpu
    if may_run_inline:
        device = {**device, "kernels": "inline" if run_kernels_inline() else "pooled"}
    set_mode(work.execution)
    is_bf16 = work.precision.compute == "bf16"
    if is_bf16 and work.device != "cpu":
        get_device(work.device).require_bf16()
    code = Path(work.code)
    call = partial(build, work, partial(Sum, tp_group=tp_group))
    (program, hooks), build_notes = build_for_execution(call, work.execution)
    if is_bf16 and work.device == "cpu" and hooks.cpu_kernels is None:
        get_device(work.device).require_bf16()
    program = arrange_data(program, shuffle=work.shuffle, batch=work.shard_batch, seed=work.seed)
    inventory = ProgramInventory(program)
    get_device(work.device).require_selected()
    if work.execution == "graph":
        refuse_uncompilable_cells(program)
    if isinstance(program.dataset, Rollouts):
        check_monitor(program.dataset, work.monitor)
    else:
        check_metric_names(program.evaluate, work.monitor)
    notes = [*describe_mindspore(), *notes_of(work.params, code), *build_notes, *reset_modes(work.execution)]
    export = resolve_export(program, code)
    metadata = export.metadata if export else None
    notes += describe_untrained_predictions(metadata)
    if tp_group.ranks == 1:  # otherwise `build` has dropped the partitions of other ranks
        notes += describe_unused_tensors(program, metadata)
    if is_on_cpu and not work.legacy_numerics:
        notes += describe_thread_limit(work.threads)
    loss_names = record_loss_names(program)  # `get_root_cells` may rename them
    notes += describe_convolutions(work, get_root_cells(program), list_reachable_functions)
    if is_on_cpu and work.device != "cpu":
        notes.append(Reason.of("device_simulated", kind=work.device.upper(), variable=SIMULATION_VARIABLE))
    feed = Feed(program.dataset, program, work.seed)
    sampling = create_sampling(work, program, feed)
    hooks.steps = sampling.steps_total(*work.duration)
    notes += list_mixture_notes(work, sampling, hooks.mixtures)
    if sampling.is_stream:  # the startup checks read these micro-batches one after another
        feed.announce(range(min(STARTUP_MICRO_BATCHES, work.shards) * work.shard_batch))
    return LoadedProgram(work, program, hooks, feed, sampling, device, loss_names, notes, export, inventory)


def assemble(
    loaded: LoadedProgram,
    executor: Executor,
    tp_group: TensorParallelGroup,
    numerics: dict[str, str],
    probe: Callable[[Prepared, ActivityPage], dict[str, str]],
) -> Prepared:
    """Create the step loop and the training state around an executor."""
    model = executor.model
    work = loaded.work
    hooks = loaded.hooks
    notes = [*hooks.notes, *loaded.notes]  # the optimizer factory, which runs after `build`, also adds notes
    notes += list_data_notes(loaded.program, loaded.feed, work.shard_batch)
    layout = model.mesh.layout
    pace = work.pace_seconds / (layout.tensor * layout.stages)
    engine = Step(executor, loaded.feed, loaded.sampling, hooks, pace, tp_group)
    engine.group_size = work.accumulation_group_size
    safeguards = create_safeguards(loaded.program, model.optimizer, work.memory, work.patience)
    engine.loader = Loader(loaded.feed, loaded.sampling, hooks, safeguards)
    if tp_group.ranks > 1 and tp_group.most == 1:  # the program has nothing to partition
        notes.append(Reason.of("heard_note_alike", ranks=tp_group.ranks))
    notes += compare_schedule(model.optimizer, loaded.sampling.steps_total(*work.duration))
    notes += compare_rate(model.optimizer, work.shards * work.shard_batch)
    notes += describe_average(loaded.program.ema_decay, loaded.sampling.steps_total(*work.duration))
    state = State(
        model.views,
        model.weight_names(),
        others=model.others,
        unsharded_optimizer=model.unsharded_optimizer,
        settings=model.settings,
        half_stored=model.half_stored,
        is_relaxed=work.is_relaxed,
        averaged=model.averaged,
    )
    origins = find_origins(model.program, model.views, loaded.loss_names)
    origins = {key: replace(origin, is_compact=key in model.half_stored) for key, origin in origins.items()}
    return Prepared(
        engine, state, numerics, [*notes, *model.notes], origins, loaded.inventory, probe, export=loaded.export
    )


@contextmanager
def explaining_errors(code: Path) -> Iterator[None]:
    """Turn known errors of a build into a ProgramError with a remedy."""
    try:
        yield
    except Exception as error:
        if advice := of_build(error, partial(_find_asset, code)):
            raise ProgramError(advice) from error
        raise


@contextmanager
def explaining_pass(code: Path, get_batch: Callable[[], Sequence[Array]], batch_size: int) -> Iterator[None]:
    """Turn known errors of a forward or backward pass into a ProgramError with a remedy."""
    try:
        yield
    except WorkerError:
        raise
    except Exception as error:
        raise_if_fault(error)
        advice = of_graph(error, get_batch(), batch_size) or of_build(error, partial(_find_asset, code))
        if advice:
            raise ProgramError(advice) from error
        raise


def _find_asset(code: Path, name: str) -> str:
    """Return the relative path of a missing file if it exists in the code folder instead, or ""."""
    relative = os.path.relpath(name)
    return relative if not relative.startswith("..") and (code / relative).exists() else ""
