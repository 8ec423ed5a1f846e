"""Step reporting, checkpointing and orderly stops for a script's training calls.

All ranks save after the same step. Each writes the tensors that differ between ranks, and a share of the others.
"""

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import msgspec
import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.compact import compact
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.checkpoint import Save
from workers.common.storage.checkpoints.lineage import save_folder
from workers.common.wire.activity import Activity
from workers.numerics.epochs import Place
from workers.numerics.state import Array, sha256_of
from workers.rank.checkpoints.saving import SaveRequest
from workers.script.agreement import Agreement, Gather, RankRequest, agree_on_reason, are_equal, find_replicated
from workers.script.attempt import Attempt, ResumeStatus
from workers.script.completion import wait_for_uploads
from workers.script.proof import Proof, Randomness
from workers.script.resuming import Resumer
from workers.script.saving import ScriptSaver, select_piece
from workers.script.snapshots import write_completed
from workers.script.witness import count_witness_steps
from workers.snapshot.calls import Call, Resumption
from workers.snapshot.files import FileTracker, Version

if TYPE_CHECKING:  # the module loads MindSpore
    from workers.compute.script.cells import Cells

MAX_STOP_STEP_SECONDS = 5.0
"""A stop waits for the witness of its checkpoint only if a step takes at most this long."""
MAX_COMPLETED_GIB = 16
"""The storage budget for the states at the ends of training calls."""


class Stopped(BaseException):
    """Ends a script whose job is stopping. The script's own `except Exception` does not catch it."""


class Training:
    """The training calls of one attempt, in order."""

    def __init__(
        self,
        attempt: Attempt,
        cells: "Cells",
        files: FileTracker,
        gather: Gather,
        joined: Callable[[], int],
        randomness: Randomness,
    ) -> None:
        self._attempt = attempt
        self._cells = cells
        self._gather = gather
        self._joined = joined
        self._resumer = Resumer(attempt, cells, files, gather)
        self._proof = Proof(attempt, cells, gather, randomness)
        self._is_stopping = False
        """Whether the stop's checkpoint is saved. Further steps only give it a witness, and are not reported."""
        self._own_loop_folders: set[str] | None = None
        """The folders of the checkpoints that existed before the first training call. Only rank 0 lists them."""
        self._files = files
        self._agreement = Agreement(gather, time.monotonic())
        self._saver = ScriptSaver(attempt, gather)
        self._is_save_owed = False
        self._call: Call | None = None
        self._places: list[Place] = []
        self._job_step = 0
        self._call_steps = 0
        self._steps_total = 0
        self._completed_bytes = 0
        self._reports = 0
        """The step reports of this attempt. In sink mode, one report covers several steps."""
        self._is_skipped = False
        self._is_compiled = False
        self._has_sink = False
        self._may_be_elastic = False
        self._saved_step = attempt.step
        self._saved_at = time.monotonic()
        self._save_request = SaveRequest()
        self.is_under_way = False
        """Whether a stop request will be handled after the next step."""
        self.is_delegated = False
        """Whether MindFormers saves and resumes the training, and reports its steps."""
        self.on_takeover: Callable[[], None] = lambda: None
        """Called first by each hook. It must not return while an own loop's checkpoint is being written."""

    @property
    def wants_state(self) -> bool:
        """Whether the Python state of the next call must be inspected."""
        return self._resumer.wants_state

    @property
    def repeats_first_attempt(self) -> bool:
        """Whether the script trains as in its first attempt, instead of resuming itself."""
        return self._resumer.repeats_first_attempt

    def enter(self, call: Call) -> Resumption | None:
        """Start a call; return where it resumes, or None to run it as the script asked."""
        self._take_over()
        if self._proof.is_checking or self._proof.is_recording:  # of a custom loop, which has ended
            self._proof.abandon()
        self._check_sharding(call)
        self._cells.add(*call.cells)
        self._attempt.has_hooks = True
        self._call = call
        self._has_sink |= call.is_sink
        self._may_be_elastic = not self._places and not call.is_mindformers  # an elastic script makes one call
        self._is_compiled = False
        resumption = self._resumer.enter(len(self._places), call, self._job_step, self._joined())
        self._job_step = self._resumer.job_step
        self._call_steps = resumption.steps if resumption else 0
        self._places.append(resumption.place if resumption else call.start)
        self._is_skipped = self._places[-1].is_over
        if resumption is not None and self._resumer.is_exact:  # any other resume has its own event
            is_from_checkpoint = not self._is_skipped and self._job_step == self._attempt.start.step
            self._proof.begin_check(is_from_checkpoint=is_from_checkpoint)
        if self._is_skipped:
            return resumption
        self._report_start()
        if self._reruns(self._resumer.problem):  # in sink mode, the first report may be an epoch away
            self._announce(self._resumer.problem)
        self._steps_total = self._job_step + call.steps - self._call_steps
        self._attempt.channel.update_report(steps_total=self._steps_total)
        self.is_under_way = resumption is None  # skipping the data can take long, and has nothing to save
        if resumption is None:
            return None

        def restore(skipped_rngs: Collection[str]) -> None:
            self._attempt.page.enter(Activity.EVALUATE, self._attempt.step)
            resumption.restore(skipped_rngs)
            self.is_under_way = True

        return replace(resumption, restore=restore)

    def _take_over(self) -> None:
        self.on_takeover()
        self._attempt.losses_after_call = None
        if self._is_stopping:  # a custom loop has ended before its witness
            self._stop()
        if self._own_loop_folders is None:
            attempt = self._attempt
            saves = save_folder(attempt.work.job, 0, 0).rpartition("/")[0]
            keys = attempt.storage.list(saves) if attempt.rank == 0 else ()
            self._own_loop_folders = {key.rpartition("/")[0] for key in keys}

    def _check_sharding(self, call: Call) -> None:
        """Refuse a dataset sharded by DEVICE_ID: with one visible device per rank, all would read the same samples."""
        ranks = self._joined()
        if self._attempt.work.device == "cpu" or ranks == 1:
            return
        if are_equal(call.shard, self._gather) and call.shard == (0, ranks):
            raise ProgramError(Reason.of("script_same_shard", ranks=ranks))

    def _report_start(self) -> None:
        """Report the step from which this attempt really continues, which may not be the checkpoint's."""
        if not self._reports:
            self._attempt.enter(self._job_step)
            self._saved_step = min(self._saved_step, self._job_step)

    def resume(self, *cells: Any) -> int:
        """Start a custom loop: restore the cells, and return the number of steps made so far."""
        self._take_over()
        self._resumer.apply_ruling()
        self._cells.add(*cells, are_networks=True)
        self._attempt.has_hooks = True
        if not self._reports and self._resumer.resumes_custom_loop(len(self._places)):
            self._resumer.restore_checkpoint(Place(0))
            self._cells.bind_graphs(self._attempt.start.head.get("graphs", {}))
            self._job_step = self._attempt.start.step
            if self._is_writer:
                self._proof.begin_check()
        self._report_start()
        self.is_under_way = True
        return self._job_step

    def delegate(self, cells: Sequence[Any], step: int, steps_total: int) -> None:
        """Start a training of MindFormers at a step. Muster saves only the final state of the cells."""
        self._take_over()
        self._cells.add(*cells)
        self._resumer.problem = compact(Code.HEARD_RESUME_MINDFORMERS)
        self._resumer.is_left_alone = True
        self._has_sink = True
        self._job_step = step
        self._steps_total = steps_total
        self._report_start()
        self._attempt.channel.update_report(steps_total=steps_total, entered=step, step=step, applied=step)
        self.is_delegated = True
        self.is_under_way = True

    def end_delegated_step(self, step: int, epoch: int, metrics: Mapping[str, float], save: Callable[[], None]) -> None:
        """Report a step of MindFormers. If the job must stop, call `save` on all ranks, and raise Stopped."""
        attempt = self._attempt
        self._reports += 1
        self._job_step = step
        attempt.report_step(step, epoch, metrics)
        if step >= self._steps_total:
            self.is_under_way = False
            return
        request = RankRequest(stop=attempt.channel.newest_plan() > attempt.plan.generation)
        if self._agreement.exchange(self._reports, request, time.monotonic()).stop:
            save()
            if len(attempt.plan.members) > 1:  # the first rank that stops ends the others' uploads and rank 0's events
                wait_for_uploads(attempt)
            self._stop()

    def report_skipped_batches(self, batches: int) -> None:
        """Show the hang detector that consumed batches are being read again."""
        self._attempt.page.enter(Activity.FETCH, batches)

    def begin_step(self) -> None:
        """Report that a step starts."""
        activity = Activity.COMPUTE if self._is_compiled else Activity.COMPILE
        if self._call is not None and self._call.is_sink:
            activity = Activity.IDLE  # no timeout: the host sees nothing of the device for up to an epoch
        self._attempt.page.enter(activity, self._attempt.step)

    def end_step(self, place: Place, steps: int, loss: Callable[[], float], batch: Callable[[], str]) -> None:
        """Report the call's position and step count after a step. Raises Stopped if the job must stop.

        `batch` returns a digest of the step's batch.
        """
        count = steps - self._call_steps
        self._call_steps = steps
        self._places[-1] = place
        self._is_compiled = True
        self._advance(count, place.epoch, {"loss": loss()} if self._attempt.rank == 0 else {}, batch)
        if place.step < place.batches:
            self._attempt.page.enter(Activity.FETCH, self._attempt.step)

    def note(self, epoch: int, metrics: Mapping[str, float]) -> None:
        """Report a step of a custom loop. Raises Stopped if the job must stop."""
        self.on_takeover()
        if self._call is None:
            self._attempt.announce_own_loop()  # without `resume`, nothing is saved
            self._advance(1, epoch, metrics)
        elif not self._is_stopping:
            # From a callback: the training loop counts this step, and its state is not consistent yet.
            self._attempt.report_step(self._job_step, epoch, metrics)

    def _advance(
        self, count: int, epoch: int, metrics: Mapping[str, float], batch: Callable[[], str] | None = None
    ) -> None:
        attempt = self._attempt
        now = time.monotonic()
        attempt.has_hooks = True
        self._reports += 1
        self._job_step += count
        if self._is_stopping:
            self._proof.observe_step(self._job_step, metrics, batch)
            if not self._proof.is_recording:
                self._stop()
            return
        attempt.report_step(self._job_step, epoch, metrics)
        if not self.is_under_way:
            return
        if self._reports == 1:
            self._announce_first_step()
        self._proof.observe_step(self._job_step, metrics, batch)
        cadence = attempt.work.checkpoint
        wants_save = self._is_save_owed or 0 < cadence.every_seconds <= now - self._saved_at
        wants_save |= self._save_request.is_outstanding(attempt.channel.wanted_save, attempt.step, self._saved_step)
        wants_stop = attempt.channel.newest_plan() > attempt.plan.generation
        agreed = self._agreement.exchange(self._reports, RankRequest(wants_save, wants_stop), now)
        # One report may cover `count` steps, any of which may be a multiple of `every_steps`.
        is_step_due = cadence.every_steps and attempt.step % cadence.every_steps < count
        is_due = agreed.save or is_step_due
        if (agreed.stop or is_due) and (self._proof.is_checking or self._is_step_taken()):
            self._is_save_owed = True  # a stop request also comes again in the next exchange
        elif agreed.stop:
            self._save_and_stop()
        elif is_due:
            if self._should_postpone():
                self._is_save_owed = True
            else:
                self._save()
        attempt.page.enter(Activity.EVALUATE, attempt.step)  # the script may evaluate before its next step

    def _is_step_taken(self) -> bool:
        """Agree on whether an own loop has saved this step in this generation, before the hooks took over."""
        attempt = self._attempt
        attempt.page.enter(Activity.SAVE, attempt.step)
        own = save_folder(attempt.work.job, attempt.step, attempt.plan.generation)
        return bool(self._gather(np.array([own in (self._own_loop_folders or ())], np.float32)).any())

    def _save_and_stop(self) -> None:
        """Save a checkpoint, and stop at once, or after the steps to its witness if they are quick and harmless."""
        if not self._save(is_stop=True):
            return
        self._saver.wait()
        self._is_stopping = True
        if not self._proof.is_recording:
            self._stop()

    def _stop(self) -> NoReturn:
        self._proof.wait()
        self._attempt.report_stopped()
        raise Stopped

    def _count_witness_steps(self, files: Sequence[Version], *, is_stop: bool) -> int:
        """Agree on the steps from the present checkpoint to its witness, or 0 for none. `files`: what it retains."""
        attempt = self._attempt
        if self._call is None:  # nothing rolls back the files of a custom loop
            is_harmless = not self._files.has_writes and self._joined() == len(attempt.plan.members)
        else:
            is_harmless = all(
                Path(each.path).is_relative_to(self._files.workdir) and (each.retained or each.size < 0)
                for each in files
            )
        is_harmless &= not self._files.has_made_folders
        own = np.array([attempt.channel.report.step_seconds, not is_harmless], np.float32)
        seconds, does_harm = self._gather(own).max(axis=0)
        steps = count_witness_steps(float(seconds))
        if not is_stop:  # a witness that comes only with the next checkpoint is of no use
            interval = attempt.work.checkpoint.every_steps
            return max(1, min(steps, interval // 2)) if interval else steps
        if does_harm or not 0 < seconds <= MAX_STOP_STEP_SECONDS:
            return 0
        # The end of an epoch may take long, for its validation.
        return steps if self._call is None else min(steps, self._places[-1].batches - self._places[-1].step)

    def _announce_first_step(self) -> None:
        """Warn of a rerun now that the step's operators are known, or retract an earlier warning.

        Otherwise the first checkpoint gives the decision, because later steps may still prevent resuming.
        """
        self._attempt.page.enter(Activity.SAVE, self._attempt.step)
        problem = self._resumer.find_problem()
        if self._reruns(problem) or self._attempt.has_announced_rerun:
            self._announce(problem)

    def _should_postpone(self) -> bool:
        """Agree on whether a rank is still writing the previous checkpoint, which would block the next one."""
        self._attempt.page.enter(Activity.SAVE, self._attempt.step)
        return self._saver.should_postpone()

    def leave(self, *, is_complete: bool) -> None:
        """End the current call, and store the state that the code after it depends on."""
        if self._is_stopping and is_complete:  # a callback has ended the call early
            self._stop()
        if is_complete and not self._is_skipped:
            self._proof.abandon()
        call = self._call
        self._call = None
        if not is_complete:
            self._resumer.problem = self._resumer.problem or compact("heard_resume_no_snapshot")
        elif call is not None:
            self._places[-1] = msgspec.structs.replace(self._places[-1], is_over=True)
            if self.wants_state and self._is_writer:
                self._save_completed(call)
        self._resumer.release()
        self._attempt.losses_after_call = 0
        self._attempt.page.enter(Activity.EVALUATE, self._attempt.step)
        self.is_under_way = False

    def _save_completed(self, call: Call) -> None:
        attempt = self._attempt
        resumer = self._resumer
        arrays = self._cells.read()
        self._completed_bytes += sum(value.nbytes for value in arrays.values())
        if self._is_skipped:
            return
        is_over_budget = len(self._places) > 1 and self._completed_bytes > MAX_COMPLETED_GIB << 30
        if is_over_budget and not attempt.is_forced:
            resumer.problem = compact("heard_resume_too_many_calls", MAX_COMPLETED_GIB)
        shared = self._find_shared(arrays)
        attempt.page.enter(Activity.SAVE, attempt.step)
        snapshot = resumer.capture(call, self._places[-1], self._call_steps, is_apart=self._is_apart(arrays, shared))
        resumer.problem = snapshot.problem
        if self._is_handling_notice():
            return
        self._announce(snapshot.problem)
        if resumer.wants_state:
            own = {name: value for name, value in arrays.items() if attempt.rank == 0 or name not in shared}
            attempt.persist_files()  # the snapshot refers to retained file versions
            attempt.retry(lambda: write_completed(attempt, snapshot, own))

    def finish(self) -> tuple[str, int]:
        """Save the final state; return the hash of the main network and the checkpoint's number."""
        self._proof.abandon()
        self._proof.wait()
        if self._is_stopping:  # a custom loop has ended before its witness
            self._attempt.report_step(self._job_step, self._attempt.channel.report.epoch, {})
        arrays = self._cells.read(initialize=True)
        if not arrays:
            return "", 0
        self._report_start()
        number = 0
        if self._job_step and self._save(is_final=True):
            number = self._saver.wait()
        networks, main = self._cells.networks()
        keys = networks[main] if len(networks) > 1 else {key: key for key in arrays if "/" not in key}
        return sha256_of({name: arrays[key] for name, key in keys.items()}), number

    @property
    def _is_writer(self) -> bool:
        """Whether this rank takes part in saves. Without a process group, only rank 0 does."""
        return self._attempt.rank == 0 or self._joined() > 1

    def _find_shared(self, arrays: Mapping[str, Array]) -> frozenset[str]:
        return find_replicated(arrays, self._gather) if self._joined() > 1 else frozenset(arrays)

    def _is_apart(self, arrays: Mapping[str, Array], shared: frozenset[str]) -> bool:
        return bool(self._cells.trained().intersection(arrays) - shared)

    def _is_handling_notice(self) -> bool:
        """Return whether the script's own SIGTERM handler has run on any rank.

        Its state then says "exit", and must not be restored. The script gets the time to save and exit by itself.
        """
        return bool(agree_on_reason("SIGTERM" if self._attempt.handles_notice() else "", self._gather))

    def _save(self, *, is_final: bool = False, is_stop: bool = False) -> bool:
        """Start writing a checkpoint; return False if the state must not be saved."""
        attempt = self._attempt
        ranks = self._joined()
        self._saved_step = attempt.step
        self._saved_at = time.monotonic()
        self._is_save_owed = False
        if not self._is_writer:
            return True
        if self._call is not None and self._is_handling_notice():
            return False
        arrays = self._cells.read()
        attempt.page.enter(Activity.SAVE, attempt.step)
        self._proof.conclude(attempt.step, arrays)  # of the previous checkpoint, if this one follows it closely
        shared = self._find_shared(arrays)
        problem = self._resumer.problem
        is_apart = self._is_apart(arrays, shared)
        parameters = arrays
        files: Sequence[Version] = ()
        if self._call is not None:
            snapshot = self._resumer.capture(self._call, self._places[-1], self._call_steps, is_apart=is_apart)
            if self._is_handling_notice():  # it arrived during the capture
                return False
            problem = snapshot.problem
            files = snapshot.files
            arrays = arrays | snapshot.as_tensor()
        elif not is_final:
            problem = problem or agree_on_reason(self._cells.bindings.find_problem(), self._gather)
        if not is_final:
            self._announce(problem)
        writer = attempt.rank if ranks > 1 else 0
        # A generation publishes a step only once, but the script may change the weights after its last step.
        generation = attempt.plan.generation
        is_repeated = self._saver.last is not None and self._saver.last.step == attempt.step
        if is_repeated or (is_final and self._is_step_taken()):
            generation += 1
        head = self._make_head(problem, is_apart)
        if not (is_final or self._reruns(problem)) and (steps := self._count_witness_steps(files, is_stop=is_stop)):
            head["witness"] = f"{generation}-{attempt.step}"
            self._proof.begin_recording(head["witness"], parameters, attempt.step + steps)
        save = Save(attempt.work.job, attempt.step, generation, writer, ranks, head, share=(0, 1))
        self._saver.begin(save, select_piece(arrays, shared, writer, ranks))
        return True

    def _make_head(self, problem: str, is_apart: bool) -> dict[str, Any]:
        attempt = self._attempt
        networks, main = self._cells.networks()
        reruns = self._reruns(problem)
        status = ResumeStatus(
            attempt.work.job, attempt.is_inherited, reruns, problem, self._steps_total, self._has_sink
        )
        return {
            "trainings": msgspec.to_builtins(self._places),
            "ranks": len(attempt.plan.members),
            "is_apart": is_apart,
            "samples": 0,
            "records": msgspec.to_builtins(attempt.take_unsaved()),
            "networks": networks,
            "main_network": main,
            "renamed": self._cells.list_renamed(),
            "moved": self._cells.list_moved(),
            "graphs": self._cells.bindings.list_signatures() if self._call is None else {},
            "resume": msgspec.to_builtins(status),
        }

    def _reruns(self, problem: str) -> bool:
        if self._resumer.is_left_alone:
            return True
        return bool(problem) and not self._attempt.is_forced

    def _announce(self, problem: str) -> None:
        """Report how a restart from the present state would resume."""
        is_seekable = self._resumer.is_seekable
        seeks_inexactly = self._attempt.is_forced and not is_seekable
        if self._resumer.is_left_alone:
            text = compact("heard_resume_left_alone", problem)
        elif self._reruns(problem):
            text = compact(Code.HEARD_RESUME_RERUNS_CALL if self._may_be_elastic else Code.HEARD_RESUME_RERUNS, problem)
        elif problem or seeks_inexactly:
            text = compact("heard_resume_inexact", problem or compact("heard_resume_seeks"))
        elif not self._places:
            text = compact(Code.HEARD_RESUME_CUSTOM_LOOP)
        else:
            text = compact("heard_resume_resumes") if is_seekable else compact("heard_resume_replays")
        self._attempt.announce(text, reruns=self._reruns(problem))
