"""Context of one run of a script between restarts: its job, rank, starting checkpoint and reports to the host."""

import contextlib
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import reduce
from statistics import median
from typing import TypeVar

import msgspec

from workers.common.messages.codes import Code
from workers.common.messages.compact import compact, expand
from workers.common.messages.reason import NOTHING, Reason
from workers.common.storage.checkpoints.lineage import folder
from workers.common.storage.checkpoints.loading import Loaded
from workers.common.storage.interface import Storage
from workers.common.wire.activity import ActivityPage
from workers.common.wire.protocol import Plan, Work
from workers.common.wire.reports import Record, Restored
from workers.rank.checkpoints.saving import MAX_CARRIED_RECORDS, retry_write
from workers.rank.host_channel import HostChannel
from workers.snapshot.keeping import KEPT_FOLDER, CheckpointKeeper
from workers.snapshot.saves import CHECKPOINT_SUFFIXES

Result = TypeVar("Result")
MAX_TIMES = 20
"""Window size for the median step time."""

LOSSES_BEFORE_NOTE = 10
"""Fewer losses after `Model.train` are taken for the results of an evaluation."""


class ResumeStatus(msgspec.Struct, frozen=True):
    """The resume status stored in a checkpoint's manifest."""

    job: str = ""
    is_inherited: bool = False
    reruns: bool = False
    problem: str = ""
    steps_total: int = 0
    is_sink: bool = False


class Ruling(msgspec.Struct, frozen=True):
    """What an attempt has found out about the job's checkpoints; see rulings.py. An empty one only restarts."""

    problem: str = ""
    """Why the job is rerun from now on."""
    is_left_alone: bool = False
    """Whether the script resumes itself."""
    hides_outputs: bool = False
    """Whether a fast-forward hides the files that earlier attempts have created."""
    is_about_loop: bool = False
    """Whether it concerns only the own loop, and not a `Model.train` call or `script.resume` loop that follows."""

    def merge(self, later: "Ruling") -> "Ruling":
        """Combine this ruling with a later one. The first problem stays."""
        first = self if self.problem else later
        return msgspec.structs.replace(first, hides_outputs=self.hides_outputs or later.hides_outputs)


@dataclass(slots=True)
class Attempt:
    """One rank's part in one generation of a script."""

    work: Work
    plan: Plan
    rank: int
    channel: HostChannel
    storage: Storage
    page: ActivityPage
    start: Loaded
    """The checkpoint to resume from, or the initial state."""
    handles_notice: Callable[[], bool] = lambda: False
    """Returns whether the script's own handler has received a preemption notice."""
    upload_files: Callable[[], None] = lambda: None
    """Uploads the node's changes to the working directory, unless that is in a shared folder."""
    delete_resume_files: Callable[[], None] = lambda: None
    """Deletes what only a restart would need outside the storage, once the job has succeeded."""
    ruling: Ruling = field(init=False)
    """The combined rulings of earlier generations, and those that this rank has stored since."""
    hooks_ruling: Ruling = field(init=False)
    """The earlier generations' rulings without those about an own loop."""
    step: int = field(init=False)
    """The steps made so far, over all attempts."""
    entered: int = field(init=False)
    """The step from which this attempt started."""
    has_hooks: bool = False
    """Whether progress comes from training hooks rather than from parsed output."""
    expects_steps: bool = False
    """Whether the script is being recorded, so that the steps of an own loop will be counted."""
    counts_steps: bool = False
    """Whether `step` is that of an own loop, which counts a step when it begins. Its losses are still parsed."""
    final_metrics: dict[str, float] = field(default_factory=dict)
    """For the end record, which the controller reads even if it has missed the last report."""
    _step_times: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_TIMES))
    _reported_at: float | None = None
    """The time of the last step report. The first step includes compilation and is not timed."""
    _reported_step: int = 0
    _unsaved: deque[Record] = field(default_factory=lambda: deque(maxlen=MAX_CARRIED_RECORDS))
    """Records since the last save. Checkpoints embed them, so they survive the loss of a host's outbox."""
    has_announced_rerun: bool = False
    """Whether this rank's latest event is a RERUN."""
    has_begun_training: bool = False
    """Whether `step` is the script's real position."""
    has_moved_start: bool = False
    """Whether the script asks for other steps than in its first attempt."""
    keeper: CheckpointKeeper | None = None
    losses_after_call: int | None = None
    """The losses printed since `Model.train` has returned. None before that, and while a hook saves checkpoints."""
    has_noted_late_loop: bool = False
    _announced: str = ""
    _own_checkpoints: Reason = NOTHING
    """What the latest RERUN event has said about the script's own checkpoints."""

    def __post_init__(self) -> None:
        rulings = self.read_rulings().values()
        self.hooks_ruling = reduce(Ruling.merge, (each for each in rulings if not each.is_about_loop), Ruling())
        self.ruling = self.hooks_ruling if self.starts_from_hooks else reduce(Ruling.merge, rulings, Ruling())
        self.step = 0 if self.reruns else self.start.step
        self.entered = self.step

    @property
    def rulings_folder(self) -> str:
        """The prefix of the job's rulings, whose names are GENERATION-RANK."""
        return f"{folder(self.work.job)}/resume/rulings"

    def read_rulings(self) -> dict[int, Ruling]:
        """Return the ruling of each earlier generation that has one, oldest first."""
        rulings: dict[int, Ruling] = {}
        for key in sorted(self.storage.list(self.rulings_folder)):
            with contextlib.suppress(ValueError, msgspec.DecodeError):  # the attempt will find a damaged one again
                generation = int(key.rpartition("/")[2].partition("-")[0])
                if generation < self.plan.generation:
                    ruling = msgspec.json.decode(self.storage.read(key) or b"", type=Ruling)
                    rulings[generation] = rulings.get(generation, Ruling()).merge(ruling)
        return rulings

    @property
    def starts_from_hooks(self) -> bool:
        """Whether the starting checkpoint is one that only `Model.train` or `script.resume` can restore."""
        return self.start.number > 0 and "fast_forward" not in self.start.head

    @property
    def saved_resume(self) -> ResumeStatus:
        """The status in the starting checkpoint; empty if another job or an earlier release wrote it."""
        status = msgspec.convert(self.start.head.get("resume", {}), ResumeStatus)
        return status if status.job == self.work.job else ResumeStatus()

    @property
    def saves_within_step(self) -> bool:
        """Whether the script saves its checkpoints before the step that they include is reported."""
        return self.has_hooks and not self.counts_steps

    @property
    def is_inherited(self) -> bool:
        """Whether the job continues a checkpoint of another job or an earlier release, which a rerun would discard."""
        if self.start.number <= 0:
            return False
        return not self.saved_resume.job or self.saved_resume.is_inherited

    @property
    def is_forced(self) -> bool:
        """Whether Muster resumes even if some state cannot be restored."""
        return self.work.resume == "muster" or self.is_inherited

    @property
    def reruns(self) -> bool:
        """Whether it is known in advance that the starting checkpoint is not used."""
        return self.work.resume == "script" or self.saved_resume.reruns or bool(self.ruling.problem)

    def announce(self, text: str, *, reruns: bool, is_stopping: bool = False) -> None:
        """Add a RESUMABLE or RERUN event to the job, unless it repeats the previous one."""
        if self.rank != 0:
            return
        own = self._describe_own_checkpoints(is_stopping=is_stopping) if reruns else NOTHING
        if (text, own) != (self._announced, self._own_checkpoints):
            self._announced = text
            self._own_checkpoints = own
            self.has_announced_rerun = reruns
            reason = Reason.of("rerun_and_own", decision=expand(text), own=own) if own else expand(text)
            self.record_text("rerun" if reruns else "resume", reason)

    def record_text(self, kind: str, reason: Reason) -> None:
        """Send a record that has the text of an event."""
        self.channel.record(Record(kind, self.plan.generation, self.step, str(reason), 0.0, reason.parts))
        self.channel.flush()

    def _describe_own_checkpoints(self, *, is_stopping: bool) -> Reason:
        """Say whether the script saves and loads checkpoints itself, and what a rerun does with them."""
        keeper = self.keeper
        if keeper is None:
            return NOTHING
        stops_unsaved = is_stopping and not keeper.has_saved()
        if keeper.loaded is not None and stops_unsaved:
            return Reason.of(Code.OWN_CHECKPOINT_UNCHANGED)
        if keeper.loaded is not None or self.has_moved_start:
            return Reason.of(Code.OWN_CHECKPOINT_LOADED)
        if stops_unsaved and not keeper.has_earlier_checkpoints:
            return Reason.of(Code.OWN_CHECKPOINTS_NONE)
        rule = Reason.of("own_checkpoints_rule", folder=KEPT_FOLDER, suffixes=", ".join(CHECKPOINT_SUFFIXES))
        has_trained = self.has_begun_training or (is_stopping and not stops_unsaved)
        is_ignored = has_trained and keeper.has_earlier_checkpoints
        return Reason.of(Code.OWN_CHECKPOINTS_IGNORED, rule=rule) if is_ignored else rule

    def _update_rerun(self, *, is_stopping: bool = False) -> None:
        """Repeat a RERUN event if more is known about the script's own checkpoints."""
        if self.has_announced_rerun:
            self.announce(self._announced, reruns=True, is_stopping=is_stopping)

    def announce_own_loop(self) -> None:
        """Warn that a script trains without any of Muster's hooks. A hook that follows retracts the warning."""
        if not self.has_hooks and not self._announced:
            self.announce(compact("heard_resume_left_alone", compact(Code.HEARD_RESUME_OWN_LOOP)), reruns=True)

    def count_loss_after_call(self) -> None:
        """Say once that an own loop after `Model.train` has no checkpoints, although the job is resumable."""
        self.losses_after_call = (self.losses_after_call or 0) + 1
        if self.losses_after_call == LOSSES_BEFORE_NOTE and not (self.has_noted_late_loop or self.has_announced_rerun):
            self.has_noted_late_loop = True
            self.record_text("note", Reason.of("resume_loop_after_call"))

    def retry(self, write: Callable[[], Result]) -> Result:
        """Repeat a write while the storage is full or unavailable, as checkpoints do."""
        return retry_write(self.channel, self.step, write)

    def persist_files(self) -> None:
        """Wait until the working directory is durable."""
        self.retry(self.upload_files)

    def name_marker(self, kind: str, rank: int) -> str:
        """Return the key of a rank's marker in a barrier (completion.py)."""
        return f"{folder(self.work.job)}/{kind}/{self.plan.generation}-{rank}"

    def prepare_stop(self) -> None:
        """Report whether a rerun has checkpoints of its own. With an object store, upload the working directory."""
        self._update_rerun(is_stopping=True)
        if self.storage.is_remote:
            self.persist_files()
            self.storage.put(self.name_marker("stopped", self.rank), b"")  # the other ranks wait for this

    def report_stopped(self) -> None:
        """Wait for the plan that closes this generation, and report an orderly stop."""
        self.prepare_stop()
        closing = self.channel.wait_plan(self.plan.generation).generation
        self.channel.update_report(state="stopped", generation=closing, lived=closing, entered=self.step)

    def take_unsaved(self) -> tuple[Record, ...]:
        """Return the records for the next save."""
        records = tuple(self._unsaved)
        self._unsaved.clear()
        return records

    def begin(self) -> None:
        """Report that the script runs."""
        restored = Restored(0 if self.reruns else self.start.number, self.step, self.start.skipped)
        generation = self.plan.generation
        self.channel.update_report(
            state="training",
            generation=generation,
            lived=generation,
            restored=restored,
            entered=self.step,
            step=self.step,
            applied=self.step,
        )
        if self.ruling.problem:
            self.announce(compact("heard_resume_left_alone", self.ruling.problem), reruns=True)

    def enter(self, step: int) -> None:
        """Set the step from which the script resumed, for the next report."""
        self.step = step
        self.entered = step
        self._reported_step = self.entered
        self.has_begun_training = True

    def report_step(self, step: int, epoch: int, metrics: Mapping[str, float]) -> None:
        """Report progress. Metrics differ between ranks, so only rank 0 records them."""
        now = time.monotonic()
        if step > self._reported_step and self._reported_at is not None:
            self._step_times.append((now - self._reported_at) / (step - self._reported_step))
        is_first = self._reported_at is None
        if is_first or step > self._reported_step or not self.counts_steps:
            self._reported_at = now
        self.step = max(self.step, step)
        self._reported_step = self.step
        self.has_begun_training = True
        if self.keeper is not None:
            self.keeper.observe_step()
        if is_first and not self.has_hooks:
            self._update_rerun()
        generation = self.plan.generation
        if self.rank == 0:
            records = [Record("reading", generation, step, name, value) for name, value in metrics.items()]
            self.channel.record(*records)
            self._unsaved.extend(records)
        self.channel.update_report(
            entered=self.entered,
            step=self.step,
            applied=self.step,
            epoch=epoch,
            step_seconds=median(self._step_times or [0.0]),
            metrics=self.channel.report.metrics | dict(metrics),
        )
