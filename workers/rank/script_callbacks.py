"""Runs an elastic script's callbacks, and its code after training, on one rank: the leader.

The leader stores the callbacks' state together with their files. Its successor loads both, and catches up with the
recorded outputs of the later steps. After a restart from a checkpoint, it skips the boundaries that it has stored.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import TypeVar

import msgspec

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, abridge
from workers.common.storage.workspace import StoredWorkspace
from workers.common.wire.activity import Activity
from workers.common.wire.protocol import Work
from workers.common.wire.reports import Record
from workers.compute.elastic.adoption import HISTORY, HISTORY_STEPS, AdoptedScript, adopt_script
from workers.compute.elastic.objects import CallbackObjects, keep_memory
from workers.compute.elastic.training_objects import TrainingObjects
from workers.data.mirror import Mirror
from workers.numerics.metrics import aggregate_metrics
from workers.numerics.records import NO_RECORDS
from workers.numerics.state import State
from workers.rank.generation import Generation
from workers.rank.hooks import PROGRAM_HOOKS, Hook, ReducedStep
from workers.rank.resuming import digest_tensors
from workers.rank.saving import retry_write
from workers.rank.state_sync import undoing

Result = TypeVar("Result")
HISTORY_KEY = f"extra/{HISTORY}"
PROGRESS_FILE = "callbacks.msgpack"
SLOW_SECONDS = 0.25
"""Callbacks that take this long probably evaluate, so a successor must not repeat them with later weights."""
STORE_SECONDS = 60.0
INSPECTED_BOUNDARIES = 3
"""After this many, the Python objects are compared only at the end of an epoch, and before the state is stored."""


class Effects(msgspec.Struct, frozen=True):
    """What all members must know of a boundary."""

    metrics: dict[str, float] = {}
    stops: bool = False


class Progress(msgspec.Struct):
    """How far the callbacks have run."""

    step: int
    """The last boundary."""
    effects: dict[int, Effects] = {}
    final: Effects | None = None
    """Set once the script has ended."""
    snapshot: bytes = b""
    unrestorable: tuple[str, ...] = ()


class Leader:
    """The callbacks on the rank that runs them, over all its generations."""

    _mirror: Mirror

    def __init__(self, script: AdoptedScript) -> None:
        self._script = script
        self._loop = script.callbacks
        self.generation = -1
        """The generation in which this rank last became the leader."""
        self._inspections = INSPECTED_BOUNDARIES
        self._is_unchecked = False
        """Whether the script's code has run since the Python objects were compared."""

    def enter(self, generation: Generation) -> None:
        """Lead a generation. Load the stored state, unless no other rank has led since this one."""
        self._generation = generation
        self._rank_state = generation.rank_state
        self._model = self._rank_state.engine.model
        history = self._rank_state.step_monitor.history
        self._first_step = history.start.total
        if self.generation < 0:
            self._begin()
        elif not self._retry(lambda: self._mirror.is_superseded):
            return
        self._objects.flush()
        stored = StoredWorkspace(self._rank_state.storage, self._rank_state.work.job)
        take_over = partial(self._script.workspace.take_over, stored, generation.plan.generation, generation.group.rank)
        self._mirror = self._retry(take_over)
        self.generation = generation.plan.generation
        self._progress = self._load_progress()
        self._stored_at = self._progress.step, time.monotonic()

    def _begin(self) -> None:
        keep_memory(self._model.parameters)
        self._training = TrainingObjects(self._loop)
        with self._guarding():
            self._script.thread.call(self._loop.begin)
        self._inspect()
        self._loop.wrap_network()
        self._objects = CallbackObjects(self._loop, self._training, self._script.workspace.folder)

    def _load_progress(self) -> Progress:
        path = self._mirror.resume / PROGRESS_FILE
        progress = Progress(self._first_step - 1)
        if path.exists():
            progress = msgspec.msgpack.decode(path.read_bytes(), type=Progress)
            try:
                self._objects.prepare(progress.snapshot)()
            except KeyError as error:  # the script has built other objects in this process
                progress.unrestorable += (str(error),)
        step = self._rank_state.state.step
        if progress.unrestorable:
            self._note(Reason.of("elastic_callback_state", step=step, names=abridge(progress.unrestorable)))
        first = max(1, progress.step + 1)
        if first < step and self._loop.name_custom():
            self._note(Reason.of("elastic_callbacks_repeated", first=first, step=step))
        return progress

    def catch_up(self, *, runs_user_code: bool) -> Effects:
        """Run the callbacks up to the rank's step, and return that boundary's effects."""
        step = self._rank_state.state.step
        progress = self._progress
        if progress.step >= step:
            return progress.effects.get(step, Effects())
        if self._rank_state.is_done:
            self._inspect()  # what the last callbacks change cannot affect a step
        if runs_user_code or progress.step < step - 1:
            with self._guarding():
                is_slow, stops = self._cross_boundaries(step)
        else:
            is_slow, stops = self._cross_boundaries(step)
        metrics, has_read_weights = self._loop.take_results()
        if metrics or stops:
            progress.effects[step] = Effects(metrics, stops)
        stored_step, stored_time = self._stored_at
        is_old = step - stored_step >= HISTORY_STEPS or time.monotonic() - stored_time >= STORE_SECONDS
        if has_read_weights or stops or is_old or (is_slow and runs_user_code):
            self.store()
        elif self._inspections > 0 or self._loop.is_epoch_end(step):
            self._inspect()
        return progress.effects.get(step, Effects())

    def _cross_boundaries(self, last: int) -> tuple[bool, bool]:
        """Return whether the callbacks were slow, and whether they stop the training."""
        rank_state = self._rank_state
        history = rank_state.state.read(HISTORY_KEY)
        self._model.transfer.flush()
        stops = False
        began = time.monotonic()
        while self._progress.step < last:
            step = self._progress.step + 1
            build_outputs = partial(self._script.split.build_outputs, history[step % HISTORY_STEPS])
            is_last = step >= rank_state.steps_total
            cross = partial(self._loop.cross, step, build_outputs if step > self._first_step else None, is_last=is_last)
            stops = self._script.thread.call(cross)
            self._progress.step = step
        return time.monotonic() - began >= SLOW_SECONDS, stops

    @contextmanager
    def _guarding(self) -> Iterator[None]:
        """Raise ProgramError if the script's code within the context changes a parameter or a cell's mode."""
        if not self._is_unchecked:
            self._training.accept_changes()
        self._is_unchecked = not self._rank_state.is_done
        before = _digest_each(self._rank_state.state)
        with self._lending():
            yield
        if changed := [name for name, digest in _digest_each(self._rank_state.state).items() if digest != before[name]]:
            self._refuse(abridge(changed))
        is_over = self._rank_state.is_done or self._loop.context.get_stop_requested()
        if not is_over and (name := self._training.restore_modes()):
            self._refuse(name, "elastic_callback_mode")

    @contextmanager
    def _lending(self) -> Iterator[None]:
        """Let the script use the parameters. A callback may swap in averaged weights, which no checkpoint may read."""
        self._generation.fence()
        self._model.transfer.flush()
        with self._loop.pausing_training():
            yield

    def _inspect(self) -> None:
        """Raise ProgramError if the script's code has changed an object that the training reads."""
        self._inspections -= 1
        if not self._is_unchecked:
            return
        self._is_unchecked = False
        if detached := self._model.transfer.detached():
            self._refuse(abridge(detached))
        if name := self._training.find_change():
            self._refuse(name)

    def _refuse(self, what: str, code: str = "elastic_callback_changes") -> None:
        names = self._loop.name_custom() or self._loop.call.where
        step = self._rank_state.state.step
        raise ProgramError(Reason.of(code, names=names, what=what, step=step))

    def finish(self) -> Effects:
        """Run the rest of the script once. It may load other weights, but another generation would need these."""
        progress = self._progress
        state = self._rank_state.state
        if progress.final is None:
            before = _digest_each(state)
            with undoing(lambda: [state.arrays[name] for name in state.names]):
                with self._lending():
                    self._script.thread.call(self._loop.end)
                    self._script.thread.finish()
                has_other_weights = _digest_each(state) != before
            metrics, _ = self._loop.take_results()
            progress.final = Effects({} if has_other_weights else metrics)
            self.store()
        return progress.final

    def store(self) -> None:
        """Make the callbacks' state and files durable."""
        progress = self._progress
        self._inspect()
        self._rank_state.page.enter(Activity.SAVE, self._rank_state.state.step)
        self._objects.flush()
        if progress.final is None:
            progress.snapshot, progress.unrestorable = self._objects.take_snapshot()
        self._retry(lambda: (self._mirror.resume / PROGRESS_FILE).write_bytes(msgspec.msgpack.encode(progress)))
        self._retry(self._mirror.upload)
        self._stored_at = progress.step, time.monotonic()

    def store_files(self) -> None:
        """Keep what a failed script has written."""
        if self.generation >= 0:
            self._objects.flush()
            self._retry(self._mirror.upload)

    def _retry(self, write: Callable[[], Result]) -> Result:
        return retry_write(self._rank_state.channel, self._rank_state.state.step, write)

    def _note(self, text: Reason) -> None:
        step = self._rank_state.state.step
        self._rank_state.channel.record(Record("note", self.generation, step, str(text), 0.0, text.parts))


class ScriptHook(Hook):
    """Records the training cell's outputs on all members, and has the leader run the script's code."""

    def __init__(self, script: AdoptedScript, leader: Leader, generation: Generation) -> None:
        super().__init__(generation)
        self._script = script
        self._leader = leader
        self._leader_rank: int | None = None
        self._records = NO_RECORDS

    def after_reduce(self, step: ReducedStep) -> None:
        """See Hook.after_reduce."""
        self._records = step.records

    def after_update(self) -> None:
        """See Hook.after_update."""
        state = self._rank_state.state
        means = self._script.split.compute_means(aggregate_metrics(self._records))
        state.arrays[HISTORY_KEY][state.step % HISTORY_STEPS] = means

    def before_leave(self) -> bool:
        """Store the callbacks' state if the leader leaves the job."""
        if self._is_leader:
            next_plan = self._rank_state.channel.wait_plan(self._generation.plan.generation)
            if next_plan.is_closing or next_plan.member(self._rank_state.work.host) is None:
                self._leader.store()
        return True

    def after_step(self) -> None:
        """Run the callbacks. The other members wait only if these may evaluate or stop. A replay has none."""
        rank_state = self._rank_state
        if rank_state.work.replay:
            return
        is_entering = self._leader_rank is None
        if is_entering:
            self._elect_leader()
        runs_user_code = self._script.callbacks.runs_user_code(rank_state.state.step) or is_entering
        effects = self._run_on_leader(partial(self._leader.catch_up, runs_user_code=runs_user_code))
        if runs_user_code:
            self._share(effects)

    def after_training(self) -> None:
        """Run the code after the training call."""
        self._share(self._run_on_leader(self._leader.finish))
        self._generation.barrier()

    @property
    def _is_leader(self) -> bool:
        return self._leader_rank == self._generation.group.rank

    def _elect_leader(self) -> None:
        """Choose the latest leader among the members, or else rank 0."""
        generations = self._generation.all_gather(self._leader.generation, int)
        self._leader_rank = generations.index(max(generations))
        self._run_on_leader(partial(self._leader.enter, self._generation))

    def _run_on_leader(self, function: Callable[[], Effects | None]) -> Effects:
        if not self._is_leader:
            return Effects()
        try:
            with self._rank_state.page.within(Activity.EVALUATE):
                return function() or Effects()
        except ProgramError:
            self._leader.store_files()
            raise

    def _share(self, own: Effects) -> None:
        rank_state = self._rank_state
        effects = self._generation.all_gather(own, Effects)[self._leader_rank or 0]
        rank_state.is_stop_requested |= effects.stops
        rank_state.evaluation = rank_state.evaluation | effects.metrics
        for name, value in effects.metrics.items():
            rank_state.record(self._generation.plan, "reading", name, value)


def _digest_each(state: State) -> Mapping[str, object]:
    arrays = state.on_device
    return digest_tensors(state, state.names) if arrays is None else arrays.digest_all(state.names)


@contextmanager
def starting_script(work: Work) -> Iterator[Work]:
    """Run an elastic script up to its training call, and yield the job with the settings of that call.

    A refusal of the resulting program within the context gets the line of the call.
    """
    script = adopt_script(work)
    PROGRAM_HOOKS.append(partial(ScriptHook, script, Leader(script)))
    try:
        yield script.work
    except ProgramError as error:
        if error.__cause__ is not None:  # the script's own error, which is no refusal
            raise
        why = Reason.of("elastic_program", where=script.callbacks.call.where, why=Reason.from_error(error))
        raise ProgramError(why) from None
