"""What the ranks of an own loop do together between two steps: prove a resume, save a checkpoint, or stop.

A checkpoint is captured between two steps, and written a few steps later with its witness. Every checkpoint can
therefore prove a resume.
"""

import contextlib
import os
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NoReturn

import numpy as np

from workers.common.messages.codes import Code
from workers.common.messages.compact import compact
from workers.common.messages.reason import Reason
from workers.common.wire.activity import Activity
from workers.compute.script.cells import wait_for_device
from workers.compute.script.fast_forward.recording import Capture, Recording
from workers.numerics.state import Array, sha256_of
from workers.rank.checkpoints.saving import SaveRequest
from workers.script.agreement import Agreement, RankRequest, agree_on_reason, are_equal
from workers.script.attempt import Attempt
from workers.script.fast_forward.checkpoints import LoopSaver, LoopState, check_resume
from workers.script.fast_forward.files import FileState, LoopFiles
from workers.script.fast_forward.log import LogWriter
from workers.script.fast_forward.peers import Peers, PeersLost
from workers.script.fast_forward.spare import Spare
from workers.script.rulings import Ruling, restart_with
from workers.script.witness import (
    Comparison,
    Samples,
    count_witness_steps,
    report_comparison,
    sample_state,
    take_witness,
)

FIRST_CHECKPOINT_SECONDS = 60.0
"""The first checkpoint comes after this time at the latest, so that the user learns early whether it resumes."""
REPORT_SECONDS = 0.02
"""A report costs as much as a tiny step."""
STOP_IDLE_SECONDS = 10.0
STOP_IDLE_STEPS = 3
"""A stop waits for the next step for the longer of these times."""
PEERS_LOST_SECONDS = 10.0
"""A rank that still trains this long after losing its peers has not lost them to a failure."""


@dataclass(frozen=True, slots=True)
class _Pending:
    """A checkpoint that waits for its witness."""

    step: int
    witness_step: int
    capture: Capture
    log: dict[str, int]
    files: FileState
    samples: Samples


class Coordinator:
    """One rank's part. `saved`: the checkpoint to which the script is fast-forwarded."""

    def __init__(
        self,
        attempt: Attempt,
        recording: Recording,
        log: LogWriter,
        files: LoopFiles,
        spare: Spare,
        saved: LoopState | None,
    ) -> None:
        self._attempt = attempt
        self._recording = recording
        self._log = log
        self._files = files
        self._spare = spare
        self._saved = saved
        self._is_forced = attempt.work.resume == "muster"
        self._peers = Peers(attempt, wait_for_device)
        self._final_peers = Peers(attempt, wait_for_device, "end")
        """Ranks that have lost each other during training still save the final weights together."""
        self._saver = LoopSaver(attempt, self._gather)
        self._agreement = Agreement(self._gather, time.monotonic())
        self._request = SaveRequest()
        self._samples: Samples | None = None
        """Those of the restored state, until its witness has been checked."""
        self._pending: _Pending | None = None
        # The checkpoint of a repeated warm-up would supersede that of the training call which follows it.
        self.is_saving = not (attempt.ruling.problem or (attempt.starts_from_hooks and attempt.saved_resume.job))
        self._is_patient = False
        self._is_stopping = False
        self._is_busy = False
        self._is_save_owed = False
        self._has_reconnected = False
        self._has_noted_source = False
        self._peers_lost_at = 0.0
        self._boundaries = 0
        self._saved_step = attempt.step if saved else 0
        self._saved_at = time.monotonic()
        self._reported_at = self._saved_at
        self._stepped_at = self._saved_at
        self._has_checkpoint = saved is not None
        self._step_seconds = 0.0
        self._final: tuple[dict[str, Array], list[dict[str, str]], frozenset[str]] | None = None

    @property
    def is_under_way(self) -> bool:
        """Whether a stop request will be handled between the next steps."""
        tape = self._recording.tape
        return self.is_saving and tape.is_training and not tape.is_playing and tape.thread is not None

    def wait_while_stepping(self) -> None:
        """Return once the loop is unlikely to handle a stop request, as in a long evaluation. Call it in any thread."""
        requested_at = time.monotonic()
        while self.is_under_way:
            idle_seconds = time.monotonic() - max(self._stepped_at, requested_at)
            if not self._is_busy and idle_seconds > max(STOP_IDLE_SECONDS, STOP_IDLE_STEPS * self._step_seconds):
                return
            time.sleep(REPORT_SECONDS)

    def begin_training(self) -> None:
        """Start the first checkpoint interval."""
        self._saved_at = time.monotonic()

    def resume(self, samples: Samples) -> None:
        """Continue from the restored state, of which the witness needs these samples."""
        self._samples = samples
        self._saved_at = time.monotonic()
        self._stepped_at = self._saved_at
        self._agreement = Agreement(self._gather, self._saved_at)

    def close(self) -> None:
        """Leave the other ranks, and wait for the checkpoint that is being written."""
        self._spare.cancel()
        self._peers.close()
        self._final_peers.close()
        self._pending = None
        self._saver.wait()

    def _gather(self, values: Array) -> Array:
        return self._peers.gather(values, patient=self._is_patient)

    def _barrier(self) -> None:
        self._gather(np.zeros(1, np.float32))

    def leave_view(self, saved: FileState) -> None:
        """Roll the files back once all ranks have arrived, however long that takes. Exits if one is lost."""
        self._is_patient = True
        try:
            self._files.leave_view(saved, self._barrier)
        except PeersLost:  # the controller is about to end this generation
            sys.stderr.flush()
            time.sleep(PEERS_LOST_SECONDS)
            os._exit(1)
        self._is_patient = False

    def begin_step(self) -> None:
        """Report the step, unless that was done a moment ago."""
        now = time.monotonic()
        if now - self._reported_at >= REPORT_SECONDS or self._boundaries < 2:  # noqa: PLR2004
            self._report_step(now)

    def _report_step(self, now: float) -> None:
        attempt = self._attempt
        self._reported_at = now
        if attempt.counts_steps:
            attempt.report_step(attempt.step, attempt.channel.report.epoch, {})

    def end_step(self, step: int) -> None:
        """Take part in what is due after this step. Exits if the job must stop."""
        now = time.monotonic()
        self._step_seconds = now - self._stepped_at if self._boundaries else 0.0
        self._stepped_at = now
        self._boundaries += 1
        with self._inspecting():
            self._recording.find_networks()
        if self.is_saving:
            self._is_busy = True
            try:
                self._take_part(step, now)
                self._has_reconnected = False
            except PeersLost:
                self._handle_lost_peers(now)
            self._stepped_at = time.monotonic()
            self._is_busy = False
        elif self._peers_lost_at and now - self._peers_lost_at > PEERS_LOST_SECONDS:
            self._peers_lost_at = 0.0
            self.give_up(compact("heard_resume_ranks_apart"))

    @contextlib.contextmanager
    def _inspecting(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - arbitrary user objects must not fail the script
            self._recording.tape.problem = compact("heard_resume_inspection_failed", repr(error))

    def _handle_lost_peers(self, now: float) -> None:
        """Meet again at the next step, because a rank may have evaluated alone. Give up if that fails too."""
        self._attempt.page.enter(Activity.IDLE, self._attempt.step)
        self._spare.cancel()  # only some ranks may have received its latest messages
        if self._has_reconnected:
            self._peers_lost_at = now
            self._peers.close()
            self.give_up("")
            return
        self._has_reconnected = True
        self._peers.reconnect()
        self._agreement = Agreement(self._gather, now)
        self._pending = None
        self._is_save_owed = True

    def _take_part(self, step: int, now: float) -> None:
        """Check a witness, complete a checkpoint and begin the next one, at the same steps as the other ranks."""
        attempt = self._attempt
        if self._samples is not None and self._saved is not None and step >= self._saved.witness.step:
            self._check_witness(step, self._saved, self._samples)
        if self._pending is not None and step >= self._pending.witness_step:
            self._complete(step, self._pending)
        cadence = attempt.work.checkpoint
        interval = cadence.every_seconds or float("inf")
        if not self._has_checkpoint and (cadence.every_seconds or cadence.every_steps):
            interval = min(interval, FIRST_CHECKPOINT_SECONDS)
        wants_save = self._is_save_owed or now - self._saved_at >= interval or bool(self._find_problem())
        wants_save |= self._request.is_outstanding(attempt.channel.wanted_save, step, self._saved_step)
        wants_stop = attempt.channel.newest_plan() > attempt.plan.generation
        request = RankRequest(wants_save, wants_stop, self._spare.has_message)
        agreed = self._agreement.exchange(self._boundaries, request, now)
        if agreed.trial:
            self._spare.exchange(self._gather)
        self._is_stopping |= agreed.stop
        is_due = agreed.save or self._is_stopping or bool(cadence.every_steps and not step % cadence.every_steps)
        if is_due and self._pending is None and self._samples is None:
            self._capture(step)

    def _find_problem(self) -> str:
        recording = self._recording
        problem = self._spare.poll() or recording.tape.problem or self._files.find_problem()
        return problem or ("" if self._is_forced else recording.inexactness)

    def _capture(self, step: int) -> None:
        attempt = self._attempt
        self._report_step(time.monotonic())
        if agree_on_reason("SIGTERM" if attempt.handles_notice() else "", self._gather):
            self.give_up("")  # its state says "exit" now, so it saves and exits by itself
            return
        self._is_save_owed = not self._is_stopping and self._saver.should_postpone()
        if self._is_save_owed:
            return
        attempt.page.enter(Activity.SAVE, step)
        pending, problem = self._try_capture(step)
        if not (problem := agree_on_reason(problem, self._gather)) and pending is not None:
            is_together = are_equal((step, pending.capture.place), self._gather)
            problem = "" if is_together else compact("heard_resume_ranks_apart")
        attempt.page.enter(Activity.IDLE, step)
        self._saved_step = step
        self._saved_at = time.monotonic()
        if problem:
            self.give_up(problem)
        else:
            self._pending = pending

    def _try_capture(self, step: int) -> tuple[_Pending | None, str]:
        slowest = float(self._gather(np.array([self._step_seconds], np.float32)).max())
        steps = min(count_witness_steps(slowest), self._attempt.work.checkpoint.every_steps or sys.maxsize)
        if problem := self._find_problem():
            return None, problem
        if self._attempt.starts_from_hooks:  # a training call may still follow, and continue the other job
            return None, compact("heard_resume_inherited")
        try:
            capture = self._recording.capture()
            files = self._attempt.retry(self._files.capture)
            samples = sample_state(self._recording.read_trained())
        except Exception as error:  # noqa: BLE001 - arbitrary user objects must not fail the script
            return None, compact("heard_resume_inspection_failed", repr(error))
        return _Pending(step, step + steps, capture, dict(self._log.sizes), files, samples), self._find_problem()

    def _complete(self, step: int, pending: _Pending) -> None:
        attempt = self._attempt
        capture = pending.capture
        self._pending = None
        witness = take_witness(step, pending.samples, self._recording.read_trained())
        if agree_on_reason("SIGTERM" if attempt.handles_notice() else "", self._gather):
            self.give_up("")
            return
        state = LoopState(capture.state, pending.log, pending.files, witness)
        attempt.page.enter(Activity.SAVE, step)
        self._saver.save(pending.step, capture.arrays, capture.networks, capture.trained, state)
        self._announce()
        if self._is_stopping:
            self._spare.cancel()
            self._saver.wait()
            self._report_step(time.monotonic())
            exit_stopped(attempt)
        attempt.page.enter(Activity.IDLE, step)
        if not self._has_checkpoint:
            self._spare.try_later(state, capture.arrays, lambda: self._files.has_outside_calls)
        self._has_checkpoint = True

    def _announce(self) -> None:
        if inexactness := agree_on_reason(self._recording.inexactness, self._gather):
            text = compact(Code.HEARD_RESUME_FAST_FORWARDS_INEXACT, inexactness)
        elif randomness := agree_on_reason(self._recording.randomness, self._gather):
            text = compact(Code.HEARD_RESUME_FAST_FORWARDS_UNPROVED, randomness)
        else:
            text = compact(Code.HEARD_RESUME_FAST_FORWARDS)
        self._note_ignored_source()
        self._attempt.announce(text, reruns=False)

    def _note_ignored_source(self) -> None:
        """Say that `start_from` has no effect. The first steps do not show that, as `script.resume` may follow them."""
        attempt = self._attempt
        if attempt.rank == 0 and attempt.is_inherited and attempt.counts_steps and not self._has_noted_source:
            self._has_noted_source = True
            why = Reason.of("resume_own_loop_ignores_source")
            attempt.record_text("note", Reason.of("resume_source_ignored", step=attempt.start.step, why=why))

    def _check_witness(self, step: int, saved: LoopState, samples: Samples) -> None:
        self._samples = None
        comparison = check_resume(self._recording, saved, step, samples)
        if comparison.is_refuted and not self._is_forced:
            restart_with(self._attempt, Ruling(comparison.doubt))
        report_comparison(self._attempt, Comparison(False, agree_on_reason(comparison.doubt, self._gather)))

    def give_up(self, problem: str) -> None:
        """Save no further checkpoint. The earlier ones remain usable, unless a ruling says otherwise."""
        attempt = self._attempt
        self.is_saving = False
        self._pending = None
        self._spare.cancel()
        if not self._has_checkpoint:
            self._files.end_recording()
        if attempt.ruling.problem and problem:
            attempt.announce(compact("heard_resume_left_alone", attempt.ruling.problem), reruns=True)
        elif problem and self._has_checkpoint:
            attempt.announce(compact(Code.HEARD_RESUME_LAST_CHECKPOINT, problem), reruns=True)
        elif problem:
            is_forceable = problem == self._recording.inexactness
            attempt.announce(
                compact(Code.HEARD_RESUME_RERUNS if is_forceable else "heard_resume_left_alone", problem), reruns=True
            )

    def finish(self) -> None:
        """Read the final weights, now that the script has succeeded and before its exit handlers run."""
        recording = self._recording
        if recording.tape.thread is None:
            return
        if self._samples is not None and not (recording.randomness or self._is_forced):
            restart_with(self._attempt, Ruling(compact("heard_resume_ended_early")))
        recording.end()
        self._spare.cancel()
        self._pending = None
        self._report_step(time.monotonic())
        self._note_ignored_source()
        self._final = {}, [], frozenset()  # the other ranks wait for this one in `save_final`
        with self._inspecting():
            self._final = recording.read_networks()

    def save_final(self) -> tuple[str, int] | None:
        """Save the final weights; return the hash of the main network and the checkpoint's number."""
        attempt = self._attempt
        if self._final is None:
            return None
        arrays, networks, trained = self._final
        weights = sha256_of({name: arrays[key] for name, key in networks[0].items()}) if networks else ""
        self._peers.close()  # a rank that is still training must not wait for this one
        self._peers = self._final_peers
        self._is_patient = True
        try:
            steps, counts = self._gather(np.array([attempt.step, len(networks)], np.float32)).T
            if steps[0] and counts.all():
                self._saver.save(self._agree_on_step(), arrays, networks, trained, None)
                return weights, self._saver.wait()
        except PeersLost:
            self._peers.close()
        return weights, 0

    def _agree_on_step(self) -> int:
        high, low = self._gather(np.array(divmod(self._attempt.step, 1 << 20), np.float32))[0]
        return (int(high) << 20) + int(low)


def exit_stopped(attempt: Attempt) -> NoReturn:
    """Exit without an exception, which a `finally` block would take for the end of training, or `except:` skip."""
    attempt.report_stopped()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, AttributeError):  # the script may have replaced it
            stream.flush()
    os._exit(0)
