"""Run-time checks that a training cell's update around its `StandIn` is the one that each worker would make.

In every step, the stand-in records how the cell has used it. What the cell does with its other values shows only in the
result, so a *trial* runs the update on other values, compares the state, and undoes it. See docs/decisions/scripts.md.

On an NPU, trials overwrite and restore the step's own gradients. These are views, whose offsets a compiled graph also
applies to any other input.

- Trials are periodic, because a round takes up to eight updates and a copy of the state. They miss what a cell does
  only between two rounds. Since they are undone, a joining rank may make them in other steps.
- With several workers, the loss may not decide the update, because each worker would see its own. If trials with
  extreme losses show that it can, every step is tried with each worker's loss, and the job is refused once one gives
  another state. A compiled cell with a `raise` or `assert` statement is always tried this way, because a graph cannot
  run again after an exception. A dependence that first appears in a later round is refused, since the steps before it
  are in doubt. So is a decision on an all-reduced loss, once the workers' own losses would decide differently.
- A call after the optimizer gives 0, and is refused if it would change batch statistics.
"""

import dis
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from types import FunctionType
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, nn

from workers.common.errors import ProgramError, WorkerError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, get_argument, kind_of
from workers.compute.cells.silence import silencing
from workers.compute.device.arrays import (
    LINK,
    Value,
    fill,
    make_tensor,
    read_scalars,
    read_tensor,
    read_tensors,
    view_tensor,
    wait_for,
)
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.runtime import is_graph_mode
from workers.compute.device.transfer import write
from workers.compute.elastic.cells import BACKWARD_PASSES, CALLS, OTHER_INPUTS, OTHER_WEIGHTS, CellUpdate
from workers.compute.elastic.comparison import HALF_TOLERANCE, Agreement, Samples, Usage, find_other_means
from workers.compute.elastic.gradient_hooks import muting_hooks
from workers.compute.elastic.mode_readers import reads_mode
from workers.compute.engine.side_effects import Snapshot, has_changed, take_snapshot
from workers.compute.engine.supervisor import Run, StepFacts
from workers.compute.internals.runtime import discard_tape
from workers.compute.optimizers.eager.value_hasher import ValueHasher
from workers.numerics.metrics import aggregate_metrics
from workers.numerics.records import StepRecords
from workers.numerics.state import Array
from workers.snapshot.nodes import nested_code

FIRST_TRIALS = 8
"""A rank makes trials before this many of its first updates."""
TRIAL_PERIOD = 61
"""The steps between later trials. A prime meets every phase of a cell that accumulates gradients."""
SMALL = 0.01
LARGE = 300.0
"""The elements of the trials' gradients. Any usual threshold clips the large one."""
HUGE = SMALL * 2**48
"""An element that any threshold clips. It has the mantissa of `SMALL`, and is therefore rounded alike."""
EXTREME_LOSSES = -1e30, 1e30, np.nan
SCALE_TOLERANCE = 1e-3
"""The relative difference up to which two loss scales are equal. It covers rounding in float16."""
CELL_ERRORS = TypeError, ValueError, AttributeError, LookupError, ArithmeticError, AssertionError
"""What a cell's own code raises, unlike a node's fault."""


@dataclass(frozen=True, slots=True)
class CellRules:
    """What the startup has found out about a training cell."""

    where: Reason
    agreement: Agreement
    network: nn.Cell
    likes: Sequence[Tensor]
    """An example of each output of the network."""
    samples: Sequence[Samples]
    """The samples of real updates, followed by those of trials."""
    usage: Usage
    workers: int
    communicates: bool


@dataclass(frozen=True, slots=True)
class Outcome:
    """What an update has left."""

    state: Sequence[Snapshot]
    means: Array


def select_outputs(metrics: Mapping[str, float], count: int) -> Array:
    """Return the mean of each output of the network, given the metrics of `ScriptLoss`."""
    return np.array([metrics.get(f"output_{index}", metrics["loss"]) for index in range(count)], np.float32)


def find_misuse(
    counts: Array, gradients: Array, floats: Sequence[bool], *, sums_all: bool, may_call_again: bool
) -> str:
    """Return the code of what the stand-in cannot reproduce, or "". See `Scratch` for the arrays."""
    if counts[OTHER_INPUTS]:
        return "elastic_cell_inputs"
    if counts[OTHER_WEIGHTS] and not may_call_again:
        return "elastic_cell_weights"
    if not counts[CALLS]:
        return "elastic_cell_no_call"
    if counts[BACKWARD_PASSES] > 1:
        return "elastic_cell_gradients"
    if not counts[BACKWARD_PASSES] or not np.isfinite(gradients).all():  # the loss scale has overflowed
        return ""
    if gradients[-1]:
        return "elastic_cell_weights"
    means, slopes = gradients[:-1].reshape(2, -1)[:, floats]
    errors = np.concatenate((means[1:] - (means[0] if sums_all else 0), slopes))
    return "elastic_cell_terms" if (np.abs(errors) > 1e-3 * abs(means[0])).any() else ""


def is_affine(zero: float, small: float, large: float, element: float = LARGE) -> bool:
    """Return whether a function's values at 0, SMALL and `element` lie on a line. An overflow shows nothing."""
    if not np.isfinite([zero, small, large]).all():
        return True
    rounding = 1e-6 * abs(zero) / SMALL
    return bool(np.isclose((small - zero) / SMALL, (large - zero) / element, rtol=HALF_TOLERANCE, atol=rounding))


@contextmanager
def _rejecting() -> Iterator[None]:
    """End a trial whose values the cell rejects, by any exception or `sys.exit`, or by a branch that is refused."""
    try:
        yield
    except (Exception, SystemExit) as error:  # noqa: BLE001 - user code may raise anything
        raise_if_fault(error)
        if isinstance(error, WorkerError) and not isinstance(error, ProgramError):
            raise
        if not is_graph_mode():
            discard_tape()


def _may_raise(cell: nn.Cell, network: nn.Cell) -> bool:
    """Return whether a training cell's code outside its network has a `raise` or an `assert` statement."""
    hasher = ValueHasher(set(map(id, cell.get_parameters())))
    hasher.add(network)
    hasher.user_code.clear()
    hasher.add(cell)
    codes = (code for each in hasher.user_code if isinstance(each, FunctionType) for code in nested_code(each.__code__))
    return any(item.opname == "RAISE_VARARGS" for code in codes for item in dis.get_instructions(code))


class UpdateSupervisor:
    """Runs the updates of a `CellUpdate`, and raises ProgramError in the step that shows one to be wrong."""

    _run: Run
    warn: Callable[[Reason], None]

    def __init__(self, update: CellUpdate, rules: CellRules, read_scale: Callable[[], float] | None = None) -> None:
        """`read_scale` returns the loss scale of the rank's backward pass, if that pass is nonlinear."""
        self._read_scale = read_scale
        self._update = update
        self._scratch = update.scratch
        self._rules = rules
        self._floats = [like.is_floating_point() for like in rules.likes]
        self.parameters: Sequence[Parameter] = update.scratch.parameters
        self.read_step: Callable[[], StepFacts] | None = None
        self.means: Array = np.zeros(update.outputs.size - 1, np.float32)
        """Of each output of the cell in the last update."""
        self.has_stopped = False
        self._step = 1
        self._updates = 0
        # A graph that has raised an exception never runs again, so it must not get extreme values.
        is_fragile = rules.workers > 1 and is_graph_mode() and _may_raise(update.cell, rules.network)
        self._follows_loss = is_fragile
        """Whether the loss may change the update, so that each worker's loss must be tried in each step."""
        self._tries_outliers = not is_fragile
        self._first_scalars: tuple[int, dict[str, float]] = 0, {}
        """This rank's first step, and the scalars of the state before it."""

    def apply(self, run: Run, gradients: Sequence[Tensor], list_state: Callable[[], Mapping[str, Value]]) -> None:
        """Run the training cell's update with the reduced gradients, after any trials that are due."""
        self._run = run
        begin_trials = partial(self._begin_trials, gradients, list_state)
        if self.has_stopped:
            if self._updates:  # a rank that has only just joined has no losses
                self._make_trials(begin_trials())
            return
        if self.read_step is not None:
            facts = self.read_step()
            self._step = facts.step
            write(self._scratch.values, select_outputs(aggregate_metrics(facts.records), len(self._floats)))
            self._updates += 1
            if self._updates <= FIRST_TRIALS or facts.step % TRIAL_PERIOD == 0 or facts.step == facts.last_step:
                self._make_trials(begin_trials())
            if self._rules.workers > 1 and not self._follows_loss and self._updates in (1, FIRST_TRIALS):
                self._try_last_step(begin_trials, list_state(), facts.last_step)
            if self._follows_loss:
                self._try_each_worker(begin_trials(), facts.records)
        scale = self._read_scale() if self._read_scale and self.read_step else None  # the update may change it
        with silencing() if self.read_step is None else nullcontext():  # the rank's checks at startup are no steps
            self.means = self._run_checked(gradients)
        if scale is not None:
            self._check_scale(scale)
        if not np.isfinite(self.means).all():  # the rank would take them for a damaged state
            write(self._update.outputs, np.nan_to_num(np.insert(self.means, 0, 0), posinf=0, neginf=0))

    def _check_scale(self, scale: float) -> None:
        """Warn once if the cell has started its backward pass with another gradient than the rank has."""
        counts, gradients = read_tensors([self._scratch.counts, self._scratch.output_gradients])
        is_known = counts[BACKWARD_PASSES] and np.isfinite(gradients[0])
        if is_known and not np.isclose(gradients[0], scale, rtol=SCALE_TOLERANCE, atol=0):
            self._read_scale = None
            name = type(self._update.cell).__name__
            self.warn(Reason.of("elastic_varying_scale", where=self._rules.where, name=name, step=self._step))

    def _make_trials(self, trials: "Trials") -> None:
        """Check what the next update would depend on."""
        rules = self._rules
        has_samples = (
            rules.usage.calls_again or bool(self._scratch.columns) or any(like.size > 1 for like in rules.likes)
        )
        before = self._hash_python_state()
        expected = trials.record(SMALL)
        small = self._read_communicated()
        if changed := [path for path, value in self._hash_python_state().items() if before.get(path) != value]:
            self._refuse(Reason.of("elastic_cell_state", name=changed[0].removeprefix(".").replace(".__class__", "")))
        if has_samples:
            self._try_other_samples(trials, expected)
        if rules.communicates:
            self._try_other_gradients(trials, small)
        if rules.workers > 1 and not self._follows_loss:
            self._follows_loss = self._depends_on_loss(trials, expected)
            if self._follows_loss and self._updates > FIRST_TRIALS:  # the steps since the last trial are in doubt
                self._refuse_loss()

    def _try_other_samples(self, trials: "Trials", expected: Outcome) -> None:
        """Only the outputs that the callbacks do not get may depend on the samples, or on a call at other weights."""
        real, *others = self._rules.samples
        for samples in others:
            self._scratch.set_samples(*samples)
            try:
                is_equal, means = trials.compare(SMALL, expected)
            finally:
                self._scratch.set_samples(*real)
            if not (is_equal and find_other_means(means, expected.means) <= set(self._rules.usage.unknown)):
                self._refuse(Reason.of("elastic_cell_samples"))

    def _depends_on_loss(self, trials: "Trials", expected: Outcome) -> bool:
        losses = (np.full(len(self._floats), loss, np.float32) for loss in EXTREME_LOSSES)
        return any(self._differs(trials, expected, SMALL, row) for row in losses)

    def _try_last_step(self, begin_trials: Callable[[], "Trials"], state: Mapping[str, Value], last_step: int) -> None:
        """Find a threshold for the loss that a step counter turns on later, so that no step before it is in doubt."""
        names = [name for name, value in state.items() if value.size == 1]
        scalars = dict(zip(names, read_scalars([state[name] for name in names]), strict=True))
        if self._updates == 1:
            self._first_scalars = self._step, scalars
            return
        first_step, first = self._first_scalars
        counters = [name for name, value in first.items() if scalars.get(name) == value + self._step - first_step]
        saved = [(state[name], state[name].copy()) for name in counters]
        try:
            for name in counters:
                fill(state[name], scalars[name] + last_step - self._step)
            trials = begin_trials()
            with suppress(ProgramError):  # the step that really does this is refused
                self._follows_loss = self._depends_on_loss(trials, trials.record(SMALL))
        finally:
            for value, old in saved:
                value[...] = old

    def _try_other_gradients(self, trials: "Trials", small: Array) -> None:
        """The input of the collectives must be affine in the gradient, or averaging earlier would change it."""
        sums = []
        for element in (0.0, LARGE):
            trials.record(element)
            sums.append(self._read_communicated())
        zero, large = sums
        name = type(self._update.cell).__name__
        if not is_affine(zero[0], small[0], large[0]):
            raise ProgramError(Reason.of("elastic_clips_first", where=self._rules.where, name=name))
        if self._tries_outliers and self._filters_outliers(trials, zero, small):
            self._tries_outliers = False
            self.warn(Reason.of("elastic_filters_first", where=self._rules.where, name=name))

    def _filters_outliers(self, trials: "Trials", zero: Array, small: Array) -> bool:
        """Return whether a huge or NaN gradient is clipped or zeroed before the collectives. No step may have one.

        A cell that tells the other workers of an overflow communicates something else than for a gradient of 0.
        """
        clips = False
        zeroes = False
        with _rejecting():
            trials.record(HUGE)
            clips = not all(map(partial(is_affine, element=HUGE), zero, small, self._read_communicated()))
        with _rejecting():
            trials.record(np.nan)
            zeroes = np.array_equal(self._read_communicated(), zero) and not np.array_equal(small, zero)
        return clips or zeroes

    def _try_each_worker(self, trials: "Trials", records: StepRecords) -> None:
        """Each worker's own loss must give the update that their mean gives."""
        expected = trials.record(None)
        for metrics in records.list_metrics():
            if self._differs(trials, expected, None, select_outputs(metrics, len(self._floats))):
                self._refuse_loss()

    def _differs(self, trials: "Trials", expected: Outcome, element: float | None, values: Array) -> bool:
        """Return whether the update is another one if the network's outputs have these means."""
        means = read_tensor(self._scratch.values).copy()
        write(self._scratch.values, values)
        is_equal = False
        with _rejecting():
            is_equal = trials.compare(element, expected)[0]
        write(self._scratch.values, means)
        return not is_equal

    def _run_checked(self, gradients: Sequence[Tensor]) -> Array:
        """Run the update, and return the means of the cell's outputs."""
        scratch = self._scratch
        agreement = self._rules.agreement
        scratch.is_updating = True
        try:
            with muting_hooks(agreement.mutes_hooks), self._checking_modes():
                wait_for(self._run(gradients))
                counts, output_gradients, means = read_tensors(
                    [scratch.counts, scratch.output_gradients, self._update.outputs]
                )
        except Exception as error:
            self._refuse_failure(error)
            raise
        finally:
            scratch.is_updating = False
        calls_again = self._rules.usage.calls_again
        if code := find_misuse(
            counts, output_gradients, self._floats, sums_all=agreement.sums_all, may_call_again=calls_again
        ):
            self._refuse(Reason.of(code))
        return means[1:].copy()

    @contextmanager
    def _checking_modes(self) -> Iterator[None]:
        """The rank has run the network before the update, in the modes that it had then. A graph sets no modes."""
        if is_graph_mode() or self.read_step is None:
            yield
            return
        cells = self._mode_readers
        before = {path: cell.training for path, cell in cells.items()}
        changes: list[list[str]] = []

        def record_changes(_: object = None) -> None:
            changes.append([path for path, cell in cells.items() if cell.training != before[path]])

        self._scratch.observe = record_changes
        try:
            yield
        finally:
            self._scratch.observe = None
            if self._rules.usage.calls_again:  # the results of a call after the optimizer are not used
                del changes[1:]
            record_changes()
            for path in changes[-1]:
                cells[path].add_flags(training=before[path])
        if paths := next(filter(None, changes), None):
            self._refuse(Reason.of("elastic_cell_mode", name=paths[0] or type(self._rules.network).__name__))

    @cached_property
    def _mode_readers(self) -> dict[str, nn.Cell]:
        return {path: cell for path, cell in self._rules.network.cells_and_names() if reads_mode(cell)}

    def _refuse_failure(self, error: Exception) -> None:
        """Refuse the cell if it has caused an error of the update. At startup, that includes the compiler's errors."""
        raise_if_fault(error)
        reason = Reason.from_error(error)
        if kind_of(reason) in (Code.OPTIMIZER_HIDDEN_STATE, Code.OPTIMIZER_HIDDEN_STATE_IN_SCRIPT):
            name = get_argument(reason, "name").removeprefix("optimizer.cell.")
            raise self._make_refusal(Reason.of("elastic_cell_state", name=name)) from None
        if isinstance(error, CELL_ERRORS) or (isinstance(error, RuntimeError) and self.read_step is None):
            raise self._make_refusal(Reason.of("elastic_cell_fails")) from error

    def _begin_trials(self, gradients: Sequence[Tensor], list_state: Callable[[], Mapping[str, Value]]) -> "Trials":
        state = list_state()
        return Trials(self._run_checked, gradients, state, state.keys() - {f"optimizer/{self._update.outputs.name}"})

    def _read_communicated(self) -> Array:
        return read_tensor(self._scratch.communicated).astype(np.float64)

    def _hash_python_state(self) -> Mapping[str, Any]:
        """A graph can set attributes too. In PyNative mode, the rank compares them around each update."""
        if not is_graph_mode():
            return {}
        hasher = ValueHasher(set(map(id, self._update.cell.get_parameters())))
        hasher.add(self._update.cell)
        return hasher.variables

    def _make_refusal(self, why: Reason) -> ProgramError:
        if self.read_step is not None:
            why = Reason.of("elastic_cell_step", step=self._step, why=why)
        name = type(self._update.cell).__name__
        return ProgramError(Reason.of("elastic_cell", where=self._rules.where, name=name, why=why))

    def _refuse(self, why: Reason) -> None:
        raise self._make_refusal(why)

    def _refuse_loss(self) -> None:
        name = type(self._update.cell).__name__
        raise ProgramError(Reason.of("elastic_cell_loss", where=self._rules.where, name=name, step=self._step))


class Trials:
    """Updates that start from the present state, and are undone. `compared` names the tensors that count.

    A trial's gradients are filled with `element`, or are the step's own if that is None.
    """

    def __init__(
        self,
        run: Callable[[Sequence[Tensor]], Array],
        gradients: Sequence[Tensor],
        state: Mapping[str, Value],
        compared: set[str],
    ) -> None:
        self._run = run
        # On an NPU they are views, whose offsets the graph would also apply to any other tensors.
        self._gradients = (
            gradients if LINK.is_copying else [make_tensor(view_tensor(each).copy()) for each in gradients]
        )
        self._saved = [(value, value.copy()) for value in (*state.values(), *map(view_tensor, self._gradients))]
        self._compared = [value for name, value in state.items() if name in compared]

    def record(self, element: float | None) -> Outcome:
        """Return what an update leaves."""
        with self._trying(element) as means:
            return Outcome([*map(take_snapshot, self._compared)], means)

    def compare(self, element: float | None, expected: Outcome) -> tuple[bool, Array]:
        """Return whether an update leaves the expected state, and the means of its outputs."""
        with self._trying(element) as means:
            return not any(map(has_changed, self._compared, expected.state)), means

    @contextmanager
    def _trying(self, element: float | None) -> Iterator[Array]:
        try:
            if element is not None:
                for gradient in self._gradients:
                    fill(view_tensor(gradient), element)
            with silencing():  # the cell may print its loss
                means = self._run(self._gradients)
            yield means
        finally:
            for value, saved in self._saved:
                value[...] = saved
