"""The decision, after a script restarts, to resume a `Model.train` call from a snapshot or to rerun it.

All ranks decide together, before anything is restored. Once a call is rerun, no later call uses a snapshot, so the
fallback is what a manual restart would do, apart from the names of checkpoint files.
"""

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

import msgspec
import numpy as np

from workers.common.errors import StorageError
from workers.common.messages.codes import Code
from workers.common.messages.compact import compact
from workers.common.messages.reason import Reason
from workers.numerics.epochs import Place, convert_place
from workers.numerics.state import Array
from workers.script.agreement import Gather, agree_on_reason, are_equal
from workers.script.attempt import Attempt
from workers.script.snapshots import KEY, Snapshot, Stored, checkpoint_tensors, find_newest
from workers.snapshot.calls import Call, PythonState, Restore, Resumption
from workers.snapshot.files import FileTracker, Version

if TYPE_CHECKING:  # the module loads MindSpore
    from workers.compute.script.cells import Cells

MIN_PATH_PART_LENGTH = 3
GLOBAL_STEP = "global_step"
"""The parameter in which MindSpore's optimizers count steps."""


class Resumer:
    """Takes and restores the snapshots of one rank's training calls."""

    def __init__(self, attempt: Attempt, cells: "Cells", files: FileTracker, gather: Gather) -> None:
        self._attempt = attempt
        self._cells = cells
        self._files = files
        self._gather = gather
        self._ranks = len(attempt.plan.members)
        self._is_fast_forward = bool(attempt.start.head.get("fast_forward"))
        """Whether the checkpoint is an own loop's, which no training call may restore."""
        trainings = () if self._is_fast_forward else attempt.start.head.get("trainings", ())
        self._earlier = msgspec.convert(trainings, tuple[Place, ...])
        self._ruling = attempt.hooks_ruling.problem
        """Why an earlier generation has decided to rerun the job. All ranks have the same value."""
        self._state: PythonState | None = None
        self._inputs = ""
        self._has_first_weights = False
        """Whether this is the first call, and its weights are those of the first attempt."""
        self._generation = 0
        """The generation of the last restored snapshot. Older snapshots of later calls belong to an abandoned run."""
        self._is_restoring = attempt.work.resume != "script"
        self.problem = "" if self._is_restoring else attempt.ruling.problem or compact(Code.HEARD_RESUME_REQUESTED)
        """Why the rest of this attempt cannot be restored exactly."""
        self.is_left_alone = not self._is_restoring
        """Whether the script is rerun even if resuming is forced."""
        self.repeats_first_attempt = self._is_restoring
        """Whether the script trains as in its first attempt, so that it may replace that attempt's checkpoint files."""
        self.is_exact = False
        """Whether the latest call resumes from a complete snapshot, with the same ranks and batches."""
        self.job_step = 0
        """The job's step count at the position where the latest call starts or resumes."""

    @property
    def wants_state(self) -> bool:
        """Whether a restarted script could use the snapshots of this attempt."""
        if self.is_left_alone:
            return False
        return self._attempt.is_forced or not self.problem

    @property
    def is_seekable(self) -> bool:
        """Whether the current call's data pipeline can skip batches exactly."""
        return self._state is None or self._state.is_seekable

    def enter(self, index: int, call: Call, job_step: int, joined: int) -> Resumption | None:
        """Take the baseline of a call, and return how it resumes. `joined`: the size of the script's process group."""
        self._files.call = index
        self._state = None
        self.job_step = job_step
        self.is_exact = False
        self.apply_ruling()
        if call.is_sink:
            self.problem = compact(Code.HEARD_RESUME_MINDFORMERS if call.is_mindformers else Code.HEARD_RESUME_SINK)
            self.is_left_alone = True
        elif joined < self._ranks:
            self.problem = self.problem or compact("heard_resume_independent_ranks")
        if self.wants_state or self._ruling:  # the inputs also show whether the script repeats its first attempt
            self._inspect(call)
        self.problem = agree_on_reason(self.problem, self._gather)
        if index == 0:
            request = f"{call.epochs} {call.start.steps}"
            first_request = self._files.first_values.recall(f"request on {self._ranks} ranks", request)
            self._attempt.has_moved_start = request != first_request
        self._has_first_weights = index == 0 and self._is_restoring and self._compare_first_weights()
        if self.repeats_first_attempt:
            self.repeats_first_attempt = self._agree_on_repetition(index, call)
        resumption = self._choose_resumption(index, call) if self._is_restoring else None
        self._is_restoring = resumption is not None and resumption.place.is_over
        return resumption

    def apply_ruling(self) -> None:
        """Rerun the script if an earlier generation has decided so.

        Until it trains, `wants_state` stays true, so that it gets the seeds and file names of its first attempt.
        """
        if self._ruling:
            self.problem = self._ruling
            self.is_left_alone = True

    def _compare_first_weights(self) -> bool:
        """Return whether the script starts from its first attempt's weights, whichever files it has read."""
        keeper = self._attempt.keeper
        has_read = self._files.stale_read or (keeper is not None and keeper.loaded is not None)
        weights = self._cells.digest()
        is_same = self._files.first_values.recall("weights", "" if has_read else weights) == weights
        if is_same and keeper is not None:
            keeper.loaded = None
        return is_same

    def _agree_on_repetition(self, index: int, call: Call) -> bool:
        """Return whether no rank has read an earlier attempt's output, or has changed its first call."""
        is_repeated = not self._files.stale_read
        if index == 0:  # the inputs of later calls vary if training is not reproducible
            inputs = f"{call.epochs} {call.start.steps} {self._inputs or self._cells.digest()}"
            is_repeated &= self._files.first_values.recall(f"inputs on {self._ranks} ranks", inputs) == inputs
        return are_equal(is_repeated, self._gather) and is_repeated

    def _inspect(self, call: Call) -> None:
        try:
            self._state = call.inspect(self._cells.identities())
            self._inputs = self._state.inputs + self._cells.digest()
        except Exception as error:  # noqa: BLE001 - arbitrary user objects must not fail the script
            self.problem = _describe_error(error)

    def _choose_resumption(self, index: int, call: Call) -> Resumption | None:
        stored = self._find_agreed_snapshot(index)
        if why := agree_on_reason(self._detect_own_resume(call, stored), self._gather):
            self.problem = why
            self.is_left_alone = True
            if index == len(self._earlier) - 1:
                self.job_step = max(self.job_step, self._attempt.saved_resume.steps_total - call.steps)
            self._report_rerun(why)
        elif stored is not None and self.wants_state:
            return self._resume_snapshot(call, stored)
        elif index < len(self._earlier):
            saved = self._attempt.saved_resume
            must_resume = self._attempt.is_forced and not self.is_left_alone
            if must_resume and not saved.reruns:
                return self._resume_weights(index, call)
            self._report_rerun(self.problem or saved.problem or compact("heard_resume_no_snapshot"))
        return None

    def _find_agreed_snapshot(self, index: int) -> Stored | None:
        """Return the newest snapshot of a call, if all ranks find the same one."""
        stored = find_newest(self._attempt, index)
        if stored is None or stored.snapshot.job != self._attempt.work.job:
            are_equal(None, self._gather)  # ranks that have a snapshot wait in this all-gather
            return None
        is_agreed = are_equal((stored.snapshot.generation, stored.snapshot.place.is_over), self._gather)
        return stored if is_agreed and stored.snapshot.generation >= self._generation else None

    def _detect_own_resume(self, call: Call, stored: Stored | None) -> str:
        is_overridden = self._attempt.work.resume == "muster"
        if self._files.stale_read and not is_overridden:
            code = "heard_resume_reads_and_restarts" if self._has_first_weights else Code.HEARD_RESUME_READS_OWN_OUTPUT
            return compact(code, self._files.stale_read)
        if stored is None:
            return ""
        before = stored.snapshot
        has_moved = (before.start.epoch, before.start.step) != (call.start.epoch, call.start.step)
        has_other_start = has_moved and not is_overridden
        return compact(Code.HEARD_RESUME_OTHER_REQUEST) if before.epochs != call.epochs or has_other_start else ""

    def _resume_snapshot(self, call: Call, stored: Stored) -> Resumption | None:
        snapshot = stored.snapshot
        is_forced = self._attempt.is_forced
        has_same_batches = (snapshot.ranks, snapshot.start) == (self._ranks, call.start)
        apply, doubt = self._prepare_restore(snapshot, is_exact=has_same_batches)
        failure = agree_on_reason(doubt if apply is None else "", self._gather)
        own_problem = snapshot.problem or self._find_mismatch(call, snapshot) or self._find_renamed(stored) or failure
        why = agree_on_reason(own_problem or doubt, self._gather)
        if why and not is_forced:
            if why.startswith((compact(Code.HEARD_RESUME_OTHER_INPUTS), compact(Code.HEARD_RESUME_OTHER_OUTPUT))):
                self.problem = why  # the next restart would differ in the same way
            self._report_rerun(why)
            return None
        self._check_ranks(snapshot.ranks, snapshot.is_apart)
        is_exact = not failure and has_same_batches
        place = convert_place(snapshot.place, call.epochs, call.start, has_state=not failure)
        if place is None:
            return None
        if why or snapshot.ranks != self._ranks:
            text = compact("heard_resume_inexact", why or compact("heard_resume_rescaled"))
            self._attempt.announce(text, reruns=False)
        self.is_exact = is_exact and not why
        self._generation = snapshot.generation
        self.job_step = snapshot.job_step

        def restore(skipped_rngs: Collection[str]) -> None:
            self._cells.rename(snapshot.renamed or {})
            self._write_parameters(stored.tensors, snapshot.moved, snapshot.ranks, place)
            restore_python = None if failure else apply
            if restore_python is not None and self._state is not None:
                self._files.restore(self._own_files(snapshot), self._state.streams())
                restore_python(skipped_rngs)
            are_equal(None, self._gather)  # a barrier: no rank may write to a file that another still rolls back

        steps = snapshot.steps if is_exact else place.steps - call.start.steps
        rereads = is_exact and not is_forced and not self.is_seekable
        return Resumption(place, steps, restore, not failure, is_exact, rereads)

    def _own_files(self, snapshot: Snapshot) -> tuple[Version, ...]:
        return self._files.relocate(snapshot.files) if self._attempt.rank < snapshot.ranks else ()

    def _prepare_restore(self, snapshot: Snapshot, *, is_exact: bool) -> tuple[Restore | None, str]:
        """Return the function that restores the Python state, and why there is none or its result may be wrong."""
        if self._state is None:
            return None, self.problem
        is_own = self._attempt.rank < snapshot.ranks
        try:
            return self._state.prepare(
                snapshot.python, is_own=is_own, is_over=snapshot.place.is_over, is_exact=is_exact
            )
        except Exception as error:  # noqa: BLE001 - unpickling runs user code
            return None, _describe_error(error)

    def _find_mismatch(self, call: Call, snapshot: Snapshot) -> str:
        """Return how the restarted script differs from the one that took the snapshot, or ""."""
        if lost := self._files.find_lost(self._own_files(snapshot)):
            return compact("heard_resume_file_lost", lost)
        if self._files.names_other_workdir(snapshot.python):
            return compact("heard_resume_workdir_moved")
        if snapshot.ranks != self._ranks or self._state is None:
            return ""
        if (snapshot.inputs, snapshot.start) != (self._inputs, call.start):
            return compact(Code.HEARD_RESUME_OTHER_INPUTS)
        missing = set(snapshot.path_parts) - self._state.strings
        return compact(Code.HEARD_RESUME_OTHER_OUTPUT, max(missing, key=len)) if missing else ""

    def _find_renamed(self, stored: Stored) -> str:
        """Return why an earlier release's snapshot is unusable, if it has parameters under names that are unknown."""
        if stored.snapshot.renamed is not None:
            return ""
        saved = {key for key in stored.tensors if key != KEY and not key.startswith("rank-")}
        unknown = saved - self._cells.list_keys()
        return compact("heard_resume_unrestorable", min(unknown)) if unknown else ""

    def _resume_weights(self, index: int, call: Call) -> Resumption | None:
        """Resume from a checkpoint that has no usable snapshot."""
        saved = self._earlier[index]
        is_last_of_source = index == len(self._earlier) - 1 and not self._attempt.saved_resume.job
        source_total = self._attempt.start.head.get("resume", {}).get("steps_total")
        is_extensible = is_last_of_source and saved.is_over and source_total == self._attempt.start.step
        if is_extensible:  # it has not stopped early, so this job trains the epochs that it adds
            saved = msgspec.structs.replace(saved, is_over=False)
        place = convert_place(saved, call.epochs, call.start, has_state=False)
        if place is None:
            return None
        if is_last_of_source and self._attempt.rank == 0:
            self._note_changed_call(index, call, place, is_extensible=is_extensible)
        why = compact("heard_resume_weights_only" if self._attempt.is_inherited else "heard_resume_no_snapshot")
        self.problem = self.problem or why
        self.job_step = self._attempt.start.step
        self._attempt.announce(compact("heard_resume_inexact", why), reruns=False)
        return Resumption(place, place.steps - call.start.steps, lambda _: self.restore_checkpoint(place))

    def _note_changed_call(self, index: int, call: Call, place: Place, *, is_extensible: bool) -> None:
        """Say if another job's position leaves nothing to train, or may count other epochs than this call does."""
        stored = find_newest(self._attempt, index)
        source_epochs = stored.snapshot.epochs if stored else place.epoch if is_extensible else call.epochs
        if place.is_over:
            self._attempt.record_text("note", Reason.of("resume_call_over"))
        elif source_epochs != call.epochs:
            note = Reason.of("resume_other_epochs", mine=call.epochs, theirs=source_epochs, done=place.epoch)
            self._attempt.record_text("note", note)

    def release(self) -> None:
        """Drop the baseline, which keeps the script's objects alive."""
        self._state = None

    def resumes_custom_loop(self, completed_calls: int) -> bool:
        """Return whether the checkpoint belongs to a custom loop that starts after this number of training calls."""
        attempt = self._attempt
        is_here = len(self._earlier) == completed_calls and KEY not in attempt.start.tensors
        if attempt.start.number <= 0 or attempt.reruns or self._is_fast_forward:
            return False
        return is_here or not attempt.saved_resume.job

    def restore_checkpoint(self, place: Place) -> None:
        """Set the parameters to those of the checkpoint."""
        head = self._attempt.start.head
        self._check_ranks(head["ranks"], head["is_apart"])
        self._cells.rename(head.get("renamed", {}))
        self._write_parameters(checkpoint_tensors(self._attempt), head.get("moved", {}), head["ranks"], place)

    def _check_ranks(self, saved_ranks: int, is_apart: bool) -> None:
        if is_apart and saved_ranks != self._ranks:
            raise StorageError(Reason.of("refused_apart", ranks=saved_ranks, now=self._ranks, again=saved_ranks))

    def _write_parameters(
        self, tensors: Mapping[str, Array], moved: Mapping[str, str], saved_ranks: int, place: Place
    ) -> None:
        if saved_ranks != self._ranks and place.steps:
            # The optimizer indexes its learning rate schedule by step, and an epoch has another length now.
            steps = np.array([place.steps], np.int32)
            tensors = {**tensors, **{name: steps for name in tensors if name.rpartition("/")[2] == GLOBAL_STEP}}
        self._cells.write(tensors, moved)

    def _report_rerun(self, why: str) -> None:
        self._attempt.announce(compact(Code.HEARD_RESUME_RERUNNING, why), reruns=True)

    def find_problem(self) -> str:
        """Return why a snapshot taken now could not be restored exactly. All ranks must call this at the same step."""
        problem = ""
        if self._state is not None and self.wants_state:
            try:
                _, problem = self._capture_python(self._state)
            except Exception as error:  # noqa: BLE001 - arbitrary user objects must not fail the script
                problem = _describe_error(error)
        return agree_on_reason(self.problem or problem, self._gather)

    def _capture_python(self, state: PythonState) -> tuple[bytes, str]:
        python, problem = state.capture()
        if self._files.untracked:
            problem = compact("heard_resume_moved_directory", self._files.untracked)
        return python, problem

    def capture(self, call: Call, place: Place, steps: int, *, is_apart: bool) -> Snapshot:
        """Take a snapshot of the current call. All ranks must call this at the same step."""
        attempt = self._attempt
        state = self._state
        python = b""
        problem = ""
        files: tuple[Version, ...] = ()
        parts: tuple[str, ...] = ()
        if state is not None and self.wants_state:
            try:
                python, problem = self._capture_python(state)
                if attempt.is_forced or not problem:
                    files = attempt.retry(lambda: self._files.capture(state.streams(), is_permanent=place.is_over))
                names = "\0".join(version.path for version in files)
                parts = tuple(text for text in state.strings if len(text) >= MIN_PATH_PART_LENGTH and text in names)
            except Exception as error:  # noqa: BLE001 - arbitrary user objects must not fail the script
                problem = _describe_error(error)
        return Snapshot(
            job=attempt.work.job,
            call=self._files.call,
            generation=attempt.plan.generation,
            ranks=self._ranks,
            job_step=attempt.step,
            epochs=call.epochs,
            start=call.start,
            inputs=self._inputs,
            place=place,
            steps=steps,
            python=python,
            files=files,
            path_parts=parts,
            problem=agree_on_reason(self.problem or problem, self._gather),
            is_apart=is_apart,
            renamed=self._cells.list_renamed(),
            moved=self._cells.list_moved(),
        )


def _describe_error(error: Exception) -> str:
    return compact("heard_resume_inspection_failed", repr(error))
