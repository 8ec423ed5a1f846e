"""The course of a script's check: runs the script, and compares each step of its own `Model.train` with the job's.

MindSpore's loop calls the script's callbacks and its training cell. That call computes the step of every worker,
compares it, and leaves the job's next state. The process ends after the last recorded step, so the rest of the script
never runs.

A difference counts only if it occurs in two processes. A script that is seeded by the time differs from its own second
run, which is no fault of the job.
"""

import faulthandler
import inspect
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import redirect_stderr, suppress
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn
from mindspore.train import Model

from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason, abridge
from workers.common.storage.retrying import open_job_storage
from workers.common.wire.protocol import Work
from workers.common.wire.reports import Verdict
from workers.compute.device.cpu import avoid_reference_convolution
from workers.compute.device.runtime import choose_device, is_graph_mode, set_graph_mode, set_mode
from workers.compute.elastic.workspace import Workspace
from workers.compute.internals import plain_loop, training_loop
from workers.compute.internals.transforms import seed_transforms
from workers.compute.loading.context import seed_everything
from workers.compute.script import running
from workers.compute.script.device import guard_target
from workers.conformance.process import describe_error
from workers.conformance.recordings import (
    ReferenceRequest,
    StateRecord,
    Unchecked,
    get_layout,
    make_verdict,
    read_recording,
    sketch,
    skip,
)
from workers.conformance.reference.findings import BF16, FP32, Tolerance, select_tolerance
from workers.conformance.samples import unpack_columns
from workers.conformance.script_reference.callbacks import CallbackGuard
from workers.conformance.script_reference.data import ScriptData
from workers.conformance.script_reference.draws import JobDraws
from workers.conformance.script_reference.group import Group, emulate_overflow_status
from workers.conformance.script_reference.steps import (
    JobStep,
    PlainCell,
    StepComparison,
    StepResult,
    fill_output,
    map_outputs,
    read_sketch,
    write_data_in_place,
    write_parameter,
)
from workers.data.seeding import install_seeding

CPU_SECONDS = 60
"""No further step is begun after this much time in steps. The first includes the compilation, and does not count."""


class JobRecords:
    """The steps that all ranks have recorded. It reads them at once, because the network is closed later."""

    def __init__(self, request: ReferenceRequest) -> None:
        storage = open_job_storage(request.work.storage)
        parts = read_recording(storage, request.recording)
        scripts = [part.script for part in parts if part.script is not None]
        holder = next(number for number, script in enumerate(scripts) if script.states[0])
        self.recording = scripts[holder]
        self.dropouts = parts[holder].dropouts
        self.has_python_difference = any(part.python_difference for part in parts)
        self._copies = storage.read(f"{request.recording}/{holder}.weights") or b""
        if len({script.first_step for script in scripts}) > 1:
            raise Unchecked(Reason.of("conformance_no_evidence"))
        states = self.recording.states
        reported = {step: means for script in scripts for step, means in script.reported.items()}
        self.steps = []
        for number, groups in enumerate(zip(*(script.batches for script in scripts), strict=False)):
            batches = sorted((batch for group in groups for batch in group), key=lambda batch: batch.worker)
            outputs = reported.get(self.recording.first_step + number)
            self.steps.append(JobStep(batches, states[number], states[number + 1], outputs))

    def load_state(self, cell: PlainCell, state: Mapping[str, StateRecord]) -> None:
        """Give the cell a recorded state. Raises Unchecked if that was not copied, and the script creates another."""
        for name, item in cell.state.items():
            record = state[name]
            own = item.asnumpy()
            if (record.shape, record.dtype) != (own.shape, own.dtype.name):
                raise Unchecked(Reason.of("conformance_script_other_start", what=name))
            if record.start is not None:
                write_parameter(item, np.frombuffer(self._copies, own.dtype, own.size, record.start).reshape(own.shape))
            elif not np.allclose(sketch(own, np.float64), read_sketch(record), 1e-9, 1e-9, equal_nan=True):
                raise Unchecked(Reason.of("conformance_script_other_start", what=name))


class PartialVerdict:
    """The verdict so far. It is published after each step, because the process may be stopped at any time."""

    def __init__(self, request: ReferenceRequest, first_step: int, publish: Callable[[Verdict], None]) -> None:
        self._request = request
        self._layout = get_layout(request.recording)
        self._first_step = first_step
        self._publish = publish
        self.agreeing: list[int] = []
        self.counts = {"losses": 0, "batches": 0}
        self.notes: list[Reason] = []
        self.log = sys.stderr
        self.omissions: dict[Reason, Reason] = {}
        """Why, by what was left out."""

    def report(self, step: int, why: Reason = NOTHING) -> None:
        """Publish the verdict. `why` says why the steps from the index `step` on were not compared."""
        if not self.agreeing:
            self._publish(skip(self._layout, why or Reason.of("conformance_script_overflow")))
            return
        extent = {"first": self._first_step + 1, "last": self.agreeing[-1] + 1, "workers": self._request.work.shards}
        omissions = self.omissions | ({Reason.of("conformance_script_steps", step=step + 1): why} if why else {})
        notes = [Reason.of(Code.CONFORMANCE_PART_SKIPPED, what=what, why=cause) for what, cause in omissions.items()]
        text = Reason.all([Reason.of("conformance_passed_script", **extent, **self.counts), *notes, *self.notes])
        self._publish(make_verdict(self._layout, "passed", text))

    def explain(self, error: Exception) -> Reason:
        """Log an error, and return it as the reason for an omission."""
        with redirect_stderr(self.log):
            return describe_error(error, self._request.work)

    def end(self, step: int, why: Reason = NOTHING) -> NoReturn:
        """Publish the final verdict, and exit without a chance for the script to catch that."""
        self.report(step, why)
        os._exit(0)

    def end_with_difference(self, step: int, what: Reason, doubt: Reason) -> NoReturn:
        """Fail the job, unless there is a `doubt` that the reference has reproduced the step."""
        difference = Reason.of("conformance_script_difference", step=step + 1, what=what)
        unexplained = Reason.of("conformance_script_unexplained", difference=difference, why=doubt)
        self._publish(skip(self._layout, unexplained) if doubt else make_verdict(self._layout, "failed", difference))
        os._exit(0)


class Batches:
    """Takes the place of MindSpore's `DatasetHelper`. Each of an epoch's `calls` of the cell is `stride` steps."""

    def __init__(self, read: Callable[[], Any], calls: int, skipped: int, stride: int) -> None:
        self._read = read
        self._calls = calls
        self._skipped = skipped
        self._stride = stride

    def __iter__(self) -> Iterator[Any]:
        for _ in range(self._skipped, self._calls):
            yield self._read()
        self._skipped = 0

    def sink_size(self) -> int:
        """Return the steps of one call."""
        return self._stride

    def continue_send(self) -> None:
        """Do nothing: no queue feeds a device."""

    stop_send = continue_send
    release = continue_send


class Sink(nn.Cell):  # type: ignore[misc]
    """The cell that the loop calls with dataset sink. It reads its own batches."""

    def __init__(self, network: nn.Cell, run: Callable[[], Any]) -> None:
        super().__init__(auto_prefix=False)
        self.network = network
        self.run = run

    def __call__(self) -> Any:
        """Run the steps of one call."""
        return self.run()


class Training:
    """The script's training call. `arguments` are those of MindSpore's loop without dataset sink."""

    def __init__(
        self, request: ReferenceRequest, job: JobRecords, group: Group, progress: PartialVerdict, guard: CallbackGuard
    ) -> None:
        self._request = request
        self._job = job
        self._group = group
        self._progress = progress
        self._guard = guard
        self.step = job.recording.first_step
        """The index of the next step."""
        self._seconds = 0.0
        self._dropped = 0
        self._has_late_modes = False

    def run(self, model: Model, arguments: dict[str, Any], sink_size: int | None) -> NoReturn:
        """Run MindSpore's loop from the first recorded step on."""
        recording = self._job.recording
        epoch_steps = sink_size or arguments["train_dataset"].get_dataset_size()
        if epoch_steps * (arguments["epoch"] - arguments["initial_epoch"]) != recording.steps_total:
            raise Unchecked(Reason.of("conformance_script_other_start", what=Reason.of("conformance_script_length")))
        cell = self._prepare_cell(model)
        self._data = ScriptData(arguments["train_dataset"], recording, [step.batches[0] for step in self._job.steps])
        self._data.start(
            lambda dataset: plain_loop.start_iterator(model, dataset, -1 if sink_size else arguments["epoch"])
        )
        self._guard.guard_callbacks(training_loop.list_callbacks(arguments["list_callback"]))
        plain_loop.wrap_validation(model, partial(self._guard.guard, "Model.fit"))
        stride = epoch_steps if sink_size and is_graph_mode() else 1
        epochs, steps = divmod(self.step, epoch_steps)
        arguments["initial_epoch"] += epochs
        arguments["cb_params"].cur_step_num = self.step - self.step % stride
        read = self._read_batch if sink_size is None else tuple
        batches = Batches(read, epoch_steps // stride, steps // stride, stride)
        plain_loop.replace_input(model, batches, Sink(cell, partial(self._run_sunk_steps, stride)))
        loop, sink_loop = LOOPS
        if sink_size is None:
            loop(model, **arguments)
        else:
            sink_loop(model, **arguments, sink_size=sink_size)
        self._progress.end(self.step, Reason.of("conformance_script_stopped"))

    def _prepare_cell(self, model: Model) -> nn.Cell:
        """Give the training cell the job's state and random numbers, and route its calls to `_run_step`."""
        job = self._job
        cell = training_loop.get_train_network(model)
        cell.init_parameters_data()
        if not is_graph_mode():
            set_mode("eager")  # without threads that spin
        kind = type(cell)
        call = kind.__call__
        self._cell = PlainCell(cell, partial(call, cell), self._group, job.recording.states[0])
        names = {id(item): name for name, item in self._cell.state.items()}
        if unknown := [item.name for item in self._cell.weights if id(item) not in names]:
            raise Unchecked(Reason.of("conformance_script_other_start", what=abridge(unknown)))
        self._weights = [names[id(item)] for item in self._cell.weights]
        job.load_state(self._cell, job.recording.states[0])
        write_data_in_place(cell.get_parameters())
        self._is_custom = not kind.__module__.startswith("mindspore.")
        self._cells = [each for _, each in cell.cells_and_names()]
        self._tolerance = _select_tolerance(self._request.work, model, cell)
        self._draws = JobDraws(cell, job.dropouts, [batch for step in job.steps for batch in step.batches])
        self._group.average_unless_reduced(cell, self._cell.weights)
        kind.__call__ = lambda own, *args, **kwargs: self._run_step() if own is cell else call(own, *args, **kwargs)
        return cell

    @property
    def _number(self) -> int:
        return self.step - self._job.recording.first_step

    def _read_batch(self) -> list[Tensor]:
        """Compare the script's next batch with the job's, and return the job's, which has its random numbers."""
        try:
            difference = self._data.compare_next(self._number)
        except RuntimeError as error:  # such as a source that needs the network
            difference = None
            self._data.abandon(self._progress.explain(error))
        if difference is not None:
            self._progress.end_with_difference(self.step, difference, self._doubt_callbacks())
        return [*map(Tensor, unpack_columns(self._job.steps[self._number].batches[0].columns))]

    def _run_sunk_steps(self, stride: int) -> Any:
        while True:
            self._read_batch()
            outputs = self._run_step()
            if self.step % stride == 0:
                return outputs

    def _run_step(self) -> Any:
        """Compare the next step, and return the outputs for the callbacks."""
        began = time.process_time()
        job = self._job.steps[self._number]
        if len(self._guard.dropped) > self._dropped:  # it may have left the weights of an evaluation
            self._dropped = len(self._guard.dropped)
            self._job.load_state(self._cell, job.before)
        if self._number == 0:
            self._has_late_modes = self.step > 0 and not all(cell.training for cell in self._cells)
        self._cell.hold_state()
        result = self._cell.run(job.batches, self._draws)
        self._compare(job, result)
        self._seconds += (time.process_time() - began) * bool(self._number)
        self.step += 1
        self._report()
        self._job.load_state(self._cell, job.after)
        if len(job.batches) == 1:
            return result.outputs
        means = iter(result.by_worker.mean(0))
        return map_outputs(lambda item: fill_output(item, next(means)), result.outputs)

    def _compare(self, job: JobStep, result: StepResult) -> None:
        comparison = StepComparison(job, result, partial(self._cell.run, job.batches, self._draws), self._tolerance)
        comparison.allow_range_of_workers(is_custom=self._is_custom)
        if self._tolerance is not FP32 and comparison.is_overflow(self._weights):
            self._progress.omissions[Reason.of("conformance_script_some_steps")] = Reason.of(
                "conformance_script_overflow"
            )
            return
        if (difference := comparison.find_difference()) is not None:
            self._progress.end_with_difference(self.step, difference, self._find_doubt(comparison))
        self._progress.agreeing.append(self.step)
        self._progress.counts["losses"] += job.reported is not None

    def _find_doubt(self, comparison: StepComparison) -> Reason:
        """Return why a difference may be the reference's fault, if it may."""
        if self._job.has_python_difference or not self._draws.is_exact:
            return Reason.of("conformance_script_draws")
        first_step = self._job.recording.first_step
        if self._has_late_modes or (first_step > 0 and self._cell.has_python_state):
            return Reason.of("conformance_script_late", step=first_step + 1)
        if not comparison.is_repeatable():
            return Reason.of("conformance_script_rounds")
        return self._doubt_callbacks()

    def _doubt_callbacks(self) -> Reason:
        notes = [
            Reason.of("conformance_script_dropped", name=name, why=why) for name, why in self._guard.dropped.items()
        ]
        return Reason.all(notes) if notes else NOTHING

    def _report(self) -> None:
        """Publish the verdict on the steps so far, and end after the last."""
        progress = self._progress
        progress.counts["batches"] = self._data.compared
        if self._data.omission:
            progress.omissions[Reason.of("conformance_script_batches")] = self._data.omission
        if self._guard.dropped:
            progress.omissions[Reason.of("conformance_script_effects")] = self._doubt_callbacks()
        if self._number == len(self._job.steps):
            progress.end(self.step)
        if self._seconds > CPU_SECONDS:
            progress.end(self.step, Reason.of("conformance_limits"))
        progress.report(self.step, Reason.of("conformance_limits"))


LOOPS = plain_loop.get_loops()


def compare_training(request: ReferenceRequest, publish: Callable[[Verdict], None]) -> None:
    """Run the script, and publish verdicts until the process exits."""
    job = JobRecords(request)
    progress = PartialVerdict(request, job.recording.first_step, publish)
    folder = _prepare_process(request, is_on_cpu=job.recording.is_on_cpu)
    guard = CallbackGuard()  # afterwards, because the file overlay connects to the storage
    training = Training(request, job, Group(request.work.shards), progress, guard)
    sink_sizes: list[int | None] = []

    def enter(train: Callable[..., None]) -> Callable[..., None]:
        def run(*args: Any, **kwargs: Any) -> None:
            arguments = _bind(train, args, kwargs)
            is_sink = arguments["dataset_sink_mode"] and not job.recording.is_on_cpu
            size = (
                arguments["sink_size"] if arguments["sink_size"] > 0 else arguments["train_dataset"].get_dataset_size()
            )
            sink_sizes.append(size if is_sink else None)
            guard.disconnect()
            progress.notes = [Reason.of("conformance_script_connected")] if guard.has_connected else []
            train(*args, **kwargs)

        return run

    def replace(loop: Callable[..., None], *, is_sink: bool) -> Callable[..., None]:
        def run(*args: Any, **kwargs: Any) -> None:
            arguments = _bind(loop, args, kwargs)
            try:
                training.run(arguments.pop("self"), arguments, sink_sizes[0])
            except Exception as error:  # noqa: BLE001 - the script must not catch it
                progress.end(training.step, progress.explain(error))

        return run

    plain_loop.wrap_training(enter)
    training_loop.wrap_loops(replace)
    progress.log = _discard_output()
    try:
        with suppress(SystemExit):
            running.run(request.work.elastic_script, folder)
    except Exception as error:  # noqa: BLE001 - user code may raise anything
        progress.end(training.step, progress.explain(error))
    progress.end(training.step, Reason.of("conformance_script_no_call"))


def _bind(function: Callable[..., None], args: Any, kwargs: Any) -> dict[str, Any]:
    bound = inspect.signature(function).bind(*args, **kwargs)
    bound.apply_defaults()
    return dict(bound.arguments)


def _prepare_process(request: ReferenceRequest, *, is_on_cpu: bool) -> Path:
    """Give the script the seeds, the variables and the files that it had in the job. Return its folder."""
    work = request.work
    workspace = Workspace(work.code)
    avoid_reference_convolution()
    choose_device(1)
    guard_target(work.device, is_on_cpu=True)
    if not is_on_cpu:
        plain_loop.allow_dynamic_loss_scale()
        emulate_overflow_status()
    nn.Cell.recompute = lambda cell, **options: None  # it would draw random numbers twice
    ms.recompute = lambda block, /, *args, **kwargs: block(*args, **kwargs)
    Model.build = lambda *_, **__: None  # it would compile the cell before its random operators are replaced
    set_graph_mode(False)  # MindSpore's default
    install_seeding()
    seed_transforms()
    seed_everything(work.seed)
    sys.path.insert(0, "")  # the script's folder replaces the first entry, which `python -P` has not added
    running.set_up_environment(workspace.folder, has_path="PATH" in work.environment)
    workspace.create_view(work).enter()
    return workspace.folder


def _discard_output() -> Any:
    """Keep the script's output out of the job's log, which has it already. Return a stream for errors."""
    log = os.fdopen(os.dup(2), "w", buffering=1)
    with Path(os.devnull).open("w") as nowhere:
        for descriptor in (1, 2):
            os.dup2(nowhere.fileno(), descriptor)
    faulthandler.enable(log)
    return log


def _select_tolerance(work: Work, model: Model, cell: nn.Cell) -> Tolerance:
    """A script chooses its precision itself, with `amp_level`, `to_float` or the types of its weights."""
    flags = {name for _, each in cell.cells_and_names() for name, is_set in each.get_flags().items() if is_set}
    types = {item.dtype for item in cell.get_parameters()}
    if "bf16" in flags or ms.bfloat16 in types:
        return BF16
    is_half = plain_loop.is_mixed_precision(model) or "fp16" in flags or ms.float16 in types
    return select_tolerance(work, is_half=is_half)
