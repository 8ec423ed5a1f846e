"""Runs an elastic script's callbacks, and its code after training, on one rank: the leader.

The leader stores the callbacks' state together with their files. Its successor loads both, and catches up with the
recorded outputs of the later steps. Each checkpoint has a copy of both, to which a restart returns (script_files.py).

The training state has the cell's outputs of the last 2,048 steps, so the callbacks' state need not be stored at every
step. It is stored at once after a callback that could not be repeated with later weights: one that ends an epoch, takes
0.25 s, or passes a cell or parameter to any function.
"""

# ruff: noqa: E402
from workers.rank.late_imports import require_same_release

require_same_release()  # before the other imports, which could fail

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import TypeVar

import msgspec

from workers.common.errors import ProgramError, StorageError
from workers.common.messages.reason import Reason, abridge
from workers.common.scratch import pin_scratch
from workers.common.storage.artifacts.workspace import StoredWorkspace
from workers.common.storage.checkpoints.checkpoint import Attach
from workers.common.wire.activity import Activity
from workers.common.wire.protocol import Work
from workers.common.wire.reports import Record
from workers.compute.elastic.adoption import HISTORY, HISTORY_STEPS, AdoptedScript, adopt_script
from workers.compute.elastic.initial_weights import InitialWeights
from workers.compute.elastic.objects import CallbackObjects
from workers.compute.elastic.open_files import OpenFiles
from workers.compute.internals import summaries, training_loop
from workers.numerics.metrics import aggregate_metrics
from workers.numerics.records import NO_RECORDS
from workers.rank.callback_guard import CallbackGuard, digest_each
from workers.rank.checkpoints.saving import retry_write
from workers.rank.generation import Generation
from workers.rank.hooks import PROGRAM_HOOKS, Hook, ReducedStep
from workers.rank.membership.state_sync import undoing, write_log
from workers.rank.script_files import ScriptFiles, Source, find_source
from workers.snapshot.streams import OPEN_STREAMS

Result = TypeVar("Result")
HISTORY_KEY = f"extra/{HISTORY}"
PROGRESS_FILE = "callbacks.msgpack"
SLOW_SECONDS = 0.25
"""Callbacks that take this long probably evaluate, so a successor must not repeat them with later weights."""
STORE_SECONDS = 60.0


class Effects(msgspec.Struct, frozen=True):
    """What all members must know of a boundary."""

    metrics: dict[str, float] = {}
    stops: bool = False


class CallbackProgress(msgspec.Struct):
    """How far the callbacks have run."""

    step: int
    """The last boundary."""
    effects: dict[int, Effects] = {}
    final: Effects | None = None
    """Set once the script has ended."""
    snapshot: bytes = b""
    unrestorable: tuple[str, ...] = ()
    is_open: bool = True
    """Whether the last boundary has begun a step, which the next one must end."""
    first_step: int | None = None
    """Differs in a job that has resumed from another's checkpoint."""
    positions: dict[str, int] = {}
    """The offsets in the open files."""
    late_logs: tuple[str, ...] = ()
    """The files of the logging handlers that were added after `on_train_begin`, which a successor lacks."""


class Leader:
    """The callbacks on the rank that runs them, over all its generations."""

    _files: ScriptFiles
    _open_files: OpenFiles

    def __init__(self, script: AdoptedScript) -> None:
        self._script = script
        self._loop = script.callbacks
        self._outside = script.workspace.outside
        self._initial = InitialWeights(self._loop, write_log)
        self.generation = -1
        """The generation in which this rank last became the leader."""

    def enter(self, generation: Generation) -> bool:
        """Lead a generation. Load the stored state unless this rank's is the latest. Return False on failure."""
        if self._join(generation):
            return True
        if (source := self._retry(partial(find_source, self._files.stored, generation))) is None:
            return False
        if self.generation < 0:
            with self._outside.isolating():
                self._begin()
                if self._outside.view.has_connected:
                    self._script.thread.call(self._open_files.commit_connections)
        self._flush()
        summaries.close_summaries()
        self._retry(partial(self._outside.publish, has_run=self._rank_state.state.step > 0))
        if self._outside.contested:
            return False
        self._retry(partial(self._files.take_over, source, generation.plan.generation, generation.group.rank))
        self.generation = generation.plan.generation
        for note in self._outside.take_notes():
            self._note(note)
        self._progress = self._load_progress(source)
        self._stored_at = self._progress.step, time.monotonic()
        self._is_stored = False
        return True

    def _join(self, generation: Generation) -> bool:
        """Use a generation from now on, and return whether this rank is the latest leader."""
        self._generation = generation
        self._rank_state = generation.rank_state
        self._model = self._rank_state.engine.model
        if self.generation >= 0:
            return not self._retry(lambda: self._files.mirror.is_superseded)
        stored = StoredWorkspace(self._rank_state.storage, self._rank_state.work.job)
        self._files = ScriptFiles(self._script.workspace, stored)
        return False

    def _begin(self) -> None:
        self._guard = CallbackGuard(self._script, self._model)
        with self._guard.guarding(self._generation, is_entering=True):
            self._script.thread.call(self._call_begin)
        if self._rank_state.state.step:
            self._script.training.accept_initialized()
        self._loop.wrap_network()
        self._objects = CallbackObjects(self._loop, self._script.training, self._script.workspace)
        self._open_files = OpenFiles(self._script.workspace.top, self._objects.objects.values(), self._outside.written)

    def _call_begin(self) -> None:
        with self._initial.restoring() if self._rank_state.state.step else nullcontext():
            self._loop.begin()
            training_loop.wait_for_saves()

    def _flush(self) -> None:
        """Complete the writes to files."""
        training_loop.wait_for_saves()
        summaries.flush_summaries()
        self._open_files.flush()

    def _load_progress(self, source: Source) -> CallbackProgress:
        path = self._files.mirror.resume / PROGRESS_FILE
        history = self._rank_state.step_monitor.history
        first_step = history.start.total
        step = self._rank_state.state.step
        progress = CallbackProgress(first_step - 1, is_open=False)
        if path.exists():
            progress = msgspec.msgpack.decode(path.read_bytes(), type=CallbackProgress)
            try:
                self._objects.prepare(progress.snapshot)()
            except Exception as error:  # noqa: BLE001 - the script has built other objects, or a new job has other code
                progress.unrestorable += (str(error),)
        if progress.first_step not in (None, first_step):
            progress.effects = {}
            progress.final = None
            if not progress.is_open:  # the other job has ended here, and this one begins another epoch
                progress.step = first_step - 1
                training_loop.withdraw_stop(self._loop.context)
        progress.first_step = first_step
        if source.is_void and progress.step > step:
            self._note(Reason.of("elastic_files_not_rewound", step=step, last=progress.step))
            progress = msgspec.structs.replace(progress, step=step, effects={}, final=None)
            training_loop.withdraw_stop(self._loop.context)
        if source.note is not None:
            self._note(source.note)
        broken = self._open_files.resume(self._files.mirror.rewritten | self._outside.replaced, progress.positions)
        broken += progress.late_logs
        if broken and progress.final is None:
            self._note(Reason.of("elastic_files_not_continued", step=step, names=abridge(sorted({*broken}))))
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
        is_first = progress.step == step - 1 and not progress.is_open
        if runs_user_code or progress.step < step - 1:
            with self._guard.guarding(self._generation, is_entering=is_first):
                is_slow, stops = self._cross_boundaries(step)
        else:
            is_slow, stops = self._cross_boundaries(step)
        self._guard.check_modes(self._generation, is_first=is_first, is_last=not progress.is_open)
        for note in self._script.training.take_notes():
            self._note(note)
        metrics, has_read_weights = self._loop.take_results()
        if metrics or stops:
            progress.effects[step] = Effects(metrics, stops)
        stored_step, stored_time = self._stored_at
        is_old = step - stored_step >= HISTORY_STEPS or time.monotonic() - stored_time >= STORE_SECONDS
        if has_read_weights or stops or is_old or (is_slow and runs_user_code):
            self.store()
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
            cross = partial(self._loop.cross, step, build_outputs if self._progress.is_open else None, is_last=is_last)
            self._is_stored = False
            stops = self._script.thread.call(cross)
            self._progress.step = step
            self._progress.is_open = not (stops or is_last)
        return time.monotonic() - began >= SLOW_SECONDS, stops

    def finish(self) -> Effects:
        """Run the rest of the script once. It may load other weights, but another generation would need these."""
        progress = self._progress
        state = self._rank_state.state
        if progress.final is None:
            before = digest_each(state)
            with undoing(lambda: [state.arrays[name] for name in state.names]):
                with self._guard.lending(self._generation):
                    self._script.thread.call(self._loop.end)
                    self._script.thread.finish(self._objects.objects.values())
                    summaries.close_summaries()
                has_other_weights = digest_each(state) != before
            metrics, _ = self._loop.take_results()
            progress.final = Effects({} if has_other_weights else metrics)
            self.store()
        return progress.final

    def store(self) -> None:
        """Make the callbacks' state and files durable."""
        progress = self._progress
        self._rank_state.page.enter(Activity.SAVE, self._rank_state.state.step)
        self._flush()
        if progress.final is None:
            progress.snapshot, progress.unrestorable = self._objects.take_snapshot()
            progress.positions = self._open_files.read_positions()
            progress.late_logs = self._open_files.name_late_logs()
        mirror = self._files.mirror
        self._retry(partial(self._outside.record_state, mirror.resume))
        self._retry(lambda: (mirror.resume / PROGRESS_FILE).write_bytes(msgspec.msgpack.encode(progress)))
        self._retry(mirror.upload)
        self._stored_at = progress.step, time.monotonic()
        self._is_stored = True

    def prepare_attachment(self, generation: Generation) -> Attach:
        """Return what adds the callbacks' state and files to a checkpoint. Raises StorageError if they are missing."""
        if self._join(generation):
            if not self._is_stored:
                self.store()
            generation.wait_saved()  # the previous checkpoint's blobs are released next
            return self._files.attach(self._retry(self._files.mirror.hold_index))
        # The leader is lost, and the job stops. The next one catches up from what that has stored.
        if (source := self._retry(partial(find_source, self._files.stored, generation))) is None:
            raise StorageError(Reason.of("elastic_files_missing", step=self._rank_state.state.step))
        return self._files.attach(source.index)

    def abort(self) -> None:
        """End a failed script, and keep what it has written."""
        if self.generation >= 0:
            self._script.thread.abort(self._objects.objects.values())
            self._flush()
            self._retry(self._files.mirror.upload)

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
        if not self._rank_state.work.replay:
            self._rank_state.prepare_attachment = self._prepare_attachment

    def after_reduce(self, step: ReducedStep) -> None:
        """Keep the step's records for `after_update`."""
        self._records = step.records

    def after_update(self) -> None:
        """Store the means of the step's outputs in a ring buffer that is part of the training state."""
        state = self._rank_state.state
        means = self._script.split.compute_means(aggregate_metrics(self._records))
        state.arrays[HISTORY_KEY][state.step % HISTORY_STEPS] = means

    def before_leave(self) -> bool:
        """Store the callbacks' state if the leader leaves the job."""
        if self._leader_rank is None:
            return True
        next_plan = self._rank_state.channel.wait_plan(self._generation.plan.generation)
        leaves = next_plan.member(self._generation.plan.members[self._leader_rank].host) is None
        if self._is_leader and (leaves or next_plan.is_closing):
            self._leader.store()
        if leaves:  # the next leader deletes blobs that a checkpoint may still be copying
            self._generation.wait_saved()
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
        effects = self._run_on_leader(partial(self._leader.catch_up, runs_user_code=runs_user_code), Effects())
        if runs_user_code:
            self._share(effects)

    def after_training(self) -> None:
        """Run the code after the training call."""
        self._share(self._run_on_leader(self._leader.finish, Effects()))
        self._generation.barrier()

    @property
    def _is_leader(self) -> bool:
        return self._leader_rank == self._generation.group.rank

    def _find_leader(self) -> int:
        """Return the latest leader among the members, or else rank 0."""
        generations = self._generation.all_gather(self._leader.generation, int)
        return generations.index(max(generations))

    def _elect_leader(self) -> None:
        """Let a member take over. If it cannot, all members fail, and the job restarts from a checkpoint."""
        self._leader_rank = self._find_leader()
        has_entered = self._run_on_leader(partial(self._leader.enter, self._generation), True)
        if not all(self._generation.all_gather(has_entered, bool)):
            contested = self._generation.all_gather(self._script.workspace.outside.contested, list[str])
            if names := contested[self._leader_rank]:
                raise StorageError(Reason.of("elastic_outside_contested", names=abridge(names)))
            raise StorageError(Reason.of("elastic_files_missing", step=self._rank_state.state.step))

    def _prepare_attachment(self) -> Attach | None:
        """The leader saves the files with its shard. A generation that only saves the state elects none."""
        if self._leader_rank is None:
            is_chosen = self._find_leader() == self._generation.group.rank
            return self._leader.prepare_attachment(self._generation) if is_chosen else None
        with self._rank_state.checkpointing.blocking():
            return self._run_on_leader(partial(self._leader.prepare_attachment, self._generation), None)

    def _run_on_leader(self, function: Callable[[], Result], otherwise: Result) -> Result:
        if not self._is_leader:
            return otherwise
        try:
            with self._rank_state.page.within(Activity.EVALUATE):
                return function()
        except ProgramError:
            self._leader.abort()
            raise

    def _share(self, own: Effects) -> None:
        rank_state = self._rank_state
        effects = self._generation.all_gather(own, Effects)[self._leader_rank or 0]
        rank_state.is_stop_requested |= effects.stops
        rank_state.evaluation = rank_state.evaluation | effects.metrics
        for name, value in effects.metrics.items():
            rank_state.record(self._generation.plan, "reading", name, value)


@contextmanager
def starting_script(work: Work) -> Iterator[Work]:
    """Run an elastic script up to its training call, and yield the job with the settings of that call.

    A refusal of the resulting program within the context gets the line of the call.
    """
    pin_scratch()
    OPEN_STREAMS.install()
    summaries.write_summaries_directly()
    script = adopt_script(work)
    PROGRAM_HOOKS.append(partial(ScriptHook, script, Leader(script)))
    try:
        yield script.work
    except ProgramError as error:
        if error.__cause__ is not None:  # the script's own error, which is no refusal
            raise
        why = Reason.of("elastic_program", where=script.callbacks.call.where, why=Reason.from_error(error))
        raise ProgramError(why) from None
