"""The start of a script that has its own training loop: its recording, or its fast-forward to a checkpoint."""

from pathlib import Path
from typing import NoReturn

from workers.common.messages.codes import Code
from workers.common.messages.compact import compact
from workers.common.wire.activity import Activity
from workers.compute.script.cells import joined
from workers.compute.script.compilations import Compiler
from workers.compute.script.fast_forward.recording import Recording
from workers.data.cache import find_cache_root
from workers.numerics.state import Array
from workers.script.attempt import Attempt
from workers.script.fast_forward.checkpoints import LoopState, read_start
from workers.script.fast_forward.coordinator import Coordinator, exit_stopped
from workers.script.fast_forward.files import LoopFiles
from workers.script.fast_forward.log import Event, LogWriter, read_log
from workers.script.fast_forward.spare import Spare
from workers.script.output_capture import OutputParser
from workers.script.rulings import Ruling, restart_with, store_ruling
from workers.script.snapshots import resume_folder
from workers.script.witness import (
    sample_state,
)
from workers.snapshot.files import FileTracker

MAX_LOG_GIB = 2
"""The budget of one rank's compressed log."""
MAX_UNFINISHED_TRIES = 3
"""After this many fast-forwards to one checkpoint have crashed or hung, the job is rerun."""


class OwnLoop:
    """One rank's recording of a script, from its start until it ends or calls one of Muster's other hooks."""

    def __init__(self, attempt: Attempt, tracker: FileTracker, compiler: Compiler, output: OutputParser) -> None:
        self._attempt = attempt
        self._tracker = tracker
        self._output = output
        shared = [find_cache_root(), *([] if attempt.storage.is_remote else [Path(attempt.work.storage)])]
        self._files = LoopFiles(tracker, Path.cwd(), shared)
        self._spare = Spare(attempt, tracker, shared)
        attempt.expects_steps = True
        self._saved, self._tensors = self._choose_start()
        sizes = self._saved.log if self._saved else {}
        self._log = LogWriter(tracker.store, f"log-{attempt.rank}-{attempt.plan.generation}", sizes)
        played = read_log(tracker.store, sizes) if self._saved else None
        self._recording = Recording(self, compiler, self._saved.script if self._saved else None, played)
        self.coordinator = Coordinator(attempt, self._recording, self._log, self._files, self._spare, self._saved)
        self._first_step = 0

    @property
    def is_forced(self) -> bool:
        """See Owner."""
        return self._attempt.work.resume == "muster"

    def _choose_start(self) -> tuple[LoopState | None, dict[str, Array]]:
        attempt = self._attempt
        if attempt.start.head.get("fast_forward") is False and attempt.saved_resume.job:
            attempt.announce(compact(Code.HEARD_RESUME_RERUNNING, compact("heard_resume_after_end")), reruns=True)
        if not attempt.start.head.get("fast_forward") or attempt.reruns:
            return None, {}
        if attempt.start.head["ranks"] == len(attempt.plan.members) and attempt.saved_resume.job:
            if len(attempt.storage.list(self._tries_folder)) >= MAX_UNFINISHED_TRIES:
                restart_with(attempt, Ruling(compact("heard_resume_unfinished_tries", MAX_UNFINISHED_TRIES)))
            return read_start(attempt)
        attempt.step = 0
        attempt.entered = 0
        attempt.announce(compact(Code.HEARD_RESUME_RERUNNING, compact("heard_resume_rescaled")), reruns=True)
        return None, {}

    @property
    def _tries_folder(self) -> str:
        attempt = self._attempt
        return f"{resume_folder(attempt.work.job)}/tries/{attempt.start.number}-{attempt.rank}"

    def install(self) -> None:
        """Start recording or fast-forwarding. Call this last before the script starts."""
        attempt = self._attempt
        self._spare.remember_environment()
        self._files.install()
        if self._saved is not None:
            attempt.has_hooks = True
            attempt.retry(lambda: attempt.storage.put(f"{self._tries_folder}/{attempt.plan.generation}", b""))
            hides_outputs = attempt.ruling.hides_outputs or self.is_forced
            self._files.enter_view(self._saved.files, hides_outputs=hides_outputs, refuse=self.refuse)
            self._output.mute()
        self._recording.install()

    def forget_try(self) -> None:
        """Note that a fast-forward has ended in an orderly way."""
        if self._recording.tape.is_playing:
            self._attempt.storage.delete_tree(self._tries_folder)

    def end(self) -> None:
        """Stop recording, because `Model.train` or `muster.script` takes over."""
        if self._recording.tape.thread is None:
            return
        self.check_arrival("")
        self._recording.end()
        self._recording.networks = []
        self._files.end_recording()
        self._attempt.counts_steps = False
        self._attempt.expects_steps = False
        self._attempt.ruling = self._attempt.hooks_ruling
        self.coordinator.close()

    def check_arrival(self, error: str) -> None:
        """Refuse a fast-forward that has ended before its checkpoint, with the text of its exception if any."""
        if self._recording.tape.is_playing:
            self.refuse(compact("heard_resume_raised", error) if error else compact("heard_resume_ended_early"))

    def refuse(self, reason: str) -> NoReturn:
        """See Owner."""
        attempt = self._attempt
        self._recording.tape.depth += 1
        self._output.unmute()
        self.forget_try()
        if attempt.handles_notice():  # the script's SIGTERM handler has made the difference
            exit_stopped(attempt)
        is_hidden = attempt.ruling.hides_outputs or self.is_forced
        if not is_hidden and (path := self._files.own_resume):
            restart_with(attempt, Ruling(compact(Code.HEARD_RESUME_READS_OWN_OUTPUT, path), is_left_alone=True))
        # The script may have taken another path because it has found an earlier attempt's files.
        restart_with(attempt, Ruling(reason) if is_hidden else Ruling(hides_outputs=True))

    def write(self, events: list[Event]) -> None:
        """See Owner."""
        if not self.coordinator.is_saving:
            return
        with self._tracker.suspended():
            try:
                self._attempt.retry(lambda: self._log.append(events))
            except OSError as error:
                self._recording.tape.problem = compact("heard_resume_inspection_failed", repr(error))
        if self._log.total_bytes > MAX_LOG_GIB << 30:
            self._recording.tape.problem = compact("heard_resume_log_budget", MAX_LOG_GIB)

    def begin_training(self) -> None:
        """See Owner."""
        attempt = self._attempt
        if self._recording.tape.is_playing:
            if self._files.own_resume and not (attempt.ruling.hides_outputs or self.is_forced):
                self.refuse("")
            self._files.begin_training()
            return
        if self._files.own_resume and not (self.is_forced or attempt.ruling.is_left_alone or attempt.starts_from_hooks):
            problem = compact(Code.HEARD_RESUME_READS_OWN_OUTPUT, self._files.own_resume)
            store_ruling(attempt, Ruling(problem, is_left_alone=True))
            self._recording.tape.problem = problem
        self._files.begin_training()
        if joined() < len(attempt.plan.members):
            self.coordinator.give_up(compact("heard_resume_independent_ranks"))
        self._first_step = self._find_own_checkpoint()
        is_warm_up = attempt.starts_from_hooks and attempt.saved_resume.job  # the job's step is a training call's
        # Without a known checkpoint, only the output of a script that resumes itself shows where it is.
        if not is_warm_up and (self._first_step or not attempt.ruling.is_left_alone):
            self._count_from(self._first_step)
        self.coordinator.begin_training()

    def _find_own_checkpoint(self) -> int:
        """Return the step of the checkpoint that the script has loaded itself to train on, or 0."""
        keeper = self._attempt.keeper
        if keeper is None:
            return 0
        weights = self._recording.digest_networks()
        first = self._tracker.first_values.recall("own loop's weights", "" if keeper.loaded else weights)
        if first == weights:  # it has only evaluated that checkpoint
            keeper.loaded = None
        return keeper.loaded.step if keeper.loaded is not None and self._attempt.ruling.is_left_alone else 0

    def _count_from(self, step: int) -> None:
        self._attempt.has_hooks = True
        self._attempt.counts_steps = True
        self._attempt.enter(step)

    def begin_step(self, step: int) -> None:
        """See Owner."""
        if self._attempt.counts_steps:
            self._attempt.step = self._first_step + step
        self.coordinator.begin_step()

    def end_step(self, step: int) -> None:
        """See Owner."""
        self.coordinator.end_step(step)

    def report_fast_forward(self, events: int) -> None:
        """See Owner."""
        self._attempt.page.enter(Activity.IDLE, events)

    def reach_checkpoint(self) -> None:
        """See Owner."""
        saved = self._saved
        assert saved is not None, "only a fast-forward reaches a checkpoint"
        self.forget_try()
        try:
            self._recording.restore(saved.script, self._tensors)
        except Exception as error:  # noqa: BLE001 - arbitrary user objects
            self.refuse(compact("heard_resume_inspection_failed", repr(error)))
        if mismatch := self._files.find_mismatch(saved.files):
            self._recording.tape.distrust(mismatch)
        self._tensors = {}
        self.coordinator.leave_view(saved.files)
        self._output.unmute()
        self.coordinator.resume(sample_state(self._recording.read_trained()))
        self._count_from(saved.script["step"])
