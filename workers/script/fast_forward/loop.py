"""The steps, checkpoints, stops and restart of a script that has its own training loop.

A checkpoint is captured between two steps, and written a few steps later with its witness. Every checkpoint can
therefore prove a resume.
"""

import contextlib
import os
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import numpy as np

from workers.common.messages.codes import Code
from workers.common.messages.compact import compact
from workers.common.messages.reason import Reason
from workers.common.wire.activity import Activity
from workers.compute.script.cells import joined, wait_for_device
from workers.compute.script.compilations import Compiler
from workers.compute.script.fast_forward.recording import Capture, Recording
from workers.data.cache import find_cache_root
from workers.numerics.state import Array, sha256_of
from workers.rank.checkpoints.saving import SaveRequest
from workers.script.agreement import Agreement, RankRequest, agree_on_reason, are_equal
from workers.script.attempt import Attempt
from workers.script.fast_forward.checkpoints import LoopSaver, LoopState, check_resume, read_start
from workers.script.fast_forward.files import FileState, LoopFiles
from workers.script.fast_forward.log import Event, LogWriter, read_log
from workers.script.fast_forward.peers import Peers, PeersLost
from workers.script.fast_forward.spare import Spare
from workers.script.output_capture import OutputParser
from workers.script.rulings import Ruling, restart_with, store_ruling
from workers.script.snapshots import resume_folder
from workers.script.witness import (
    Comparison,
    Samples,
    count_witness_steps,
    report_comparison,
    sample_state,
    take_witness,
)
from workers.snapshot.files import FileTracker

MAX_LOG_GIB = 2
"""The budget of one rank's compressed log."""
FIRST_CHECKPOINT_SECONDS = 60.0
"""The first checkpoint comes after this time at the latest, so that the user learns early whether it resumes."""
REPORT_SECONDS = 0.02
"""A report costs as much as a tiny step."""
MAX_UNFINISHED_TRIES = 3
"""After this many fast-forwards to one checkpoint have crashed or hung, the job is rerun."""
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


class OwnLoop:
    """One rank's recording of a script, from its start until it ends or calls one of Muster's other hooks."""

    def __init__(self, attempt: Attempt, tracker: FileTracker, compiler: Compiler, output: OutputParser) -> None:
        self._attempt = attempt
        self._tracker = tracker
        self._output = output
        shared = [find_cache_root(), *([] if attempt.storage.is_remote else [Path(attempt.work.storage)])]
        self._files = LoopFiles(tracker, Path.cwd(), shared)
        self._peers = Peers(attempt, wait_for_device)
        self._final_peers = Peers(attempt, wait_for_device, "end")
        """Ranks that have lost each other during training still save the final weights together."""
        self._saver = LoopSaver(attempt, self._gather)
        self._spare = Spare(attempt, tracker, shared)
        self._agreement = Agreement(self._gather, time.monotonic())
        self._request = SaveRequest()
        attempt.expects_steps = True
        self._saved, self._tensors = self._choose_start()
        sizes = self._saved.log if self._saved else {}
        self._log = LogWriter(tracker.store, f"log-{attempt.rank}-{attempt.plan.generation}", sizes)
        played = read_log(tracker.store, sizes) if self._saved else None
        self._recording = Recording(self, compiler, self._saved.script if self._saved else None, played)
        self._samples: Samples | None = None
        """Those of the restored state, until its witness has been checked."""
        self._pending: _Pending | None = None
        # The checkpoint of a repeated warm-up would supersede that of the training call which follows it.
        self._is_saving = not (attempt.ruling.problem or (attempt.starts_from_hooks and attempt.saved_resume.job))
        self._is_patient = False
        self._is_stopping = False
        self._is_busy = False
        self._is_save_owed = False
        self._has_reconnected = False
        self._has_noted_source = False
        self._peers_lost_at = 0.0
        self._first_step = 0
        self._boundaries = 0
        self._saved_step = attempt.step if self._saved else 0
        self._saved_at = time.monotonic()
        self._reported_at = self._saved_at
        self._stepped_at = self._saved_at
        self._has_checkpoint = self._saved is not None
        self.step_seconds = 0.0
        self._final: tuple[dict[str, Array], list[dict[str, str]], frozenset[str]] | None = None

    @property
    def is_forced(self) -> bool:
        """See Owner."""
        return self._attempt.work.resume == "muster"

    @property
    def is_under_way(self) -> bool:
        """Whether a stop request will be handled between the next steps."""
        tape = self._recording.tape
        return self._is_saving and tape.is_training and not tape.is_playing and tape.thread is not None

    def wait_while_stepping(self) -> None:
        """Return once the loop is unlikely to handle a stop request, as in a long evaluation. Call it in any thread."""
        requested_at = time.monotonic()
        while self.is_under_way:
            idle_seconds = time.monotonic() - max(self._stepped_at, requested_at)
            if not self._is_busy and idle_seconds > max(STOP_IDLE_SECONDS, STOP_IDLE_STEPS * self.step_seconds):
                return
            time.sleep(REPORT_SECONDS)

    def _gather(self, values: Array) -> Array:
        return self._peers.gather(values, patient=self._is_patient)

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
        self._spare.cancel()
        self._peers.close()
        self._final_peers.close()
        self._pending = None
        self._attempt.counts_steps = False
        self._attempt.expects_steps = False
        self._attempt.ruling = self._attempt.hooks_ruling
        self._saver.wait()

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
            self._stop()
        is_hidden = attempt.ruling.hides_outputs or self.is_forced
        if not is_hidden and (path := self._files.own_resume):
            restart_with(attempt, Ruling(compact(Code.HEARD_RESUME_READS_OWN_OUTPUT, path), is_left_alone=True))
        # The script may have taken another path because it has found an earlier attempt's files.
        restart_with(attempt, Ruling(reason) if is_hidden else Ruling(hides_outputs=True))

    def _stop(self) -> NoReturn:
        """Exit without an exception, which a `finally` block would take for the end of training, or `except:` skip."""
        self._attempt.report_stopped()
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(OSError, ValueError, AttributeError):  # the script may have replaced it
                stream.flush()
        os._exit(0)

    def write(self, events: list[Event]) -> None:
        """See Owner."""
        if not self._is_saving:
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
            self._give_up(compact("heard_resume_independent_ranks"))
        self._first_step = self._find_own_checkpoint()
        is_warm_up = attempt.starts_from_hooks and attempt.saved_resume.job  # the job's step is a training call's
        # Without a known checkpoint, only the output of a script that resumes itself shows where it is.
        if not is_warm_up and (self._first_step or not attempt.ruling.is_left_alone):
            self._count_from(self._first_step)
        self._saved_at = time.monotonic()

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
        now = time.monotonic()
        if now - self._reported_at >= REPORT_SECONDS or self._boundaries < 2:  # noqa: PLR2004
            self._report_step(now)

    def _report_step(self, now: float) -> None:
        attempt = self._attempt
        self._reported_at = now
        if attempt.counts_steps:
            attempt.report_step(attempt.step, attempt.channel.report.epoch, {})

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
        self._wait_for_peers(lambda: self._files.leave_view(saved.files, self._barrier))
        self._output.unmute()
        self._samples = sample_state(self._recording.read_trained())
        self._count_from(saved.script["step"])
        self._saved_at = time.monotonic()
        self._stepped_at = self._saved_at
        self._agreement = Agreement(self._gather, self._saved_at)

    def _barrier(self) -> None:
        self._gather(np.zeros(1, np.float32))

    def _wait_for_peers(self, action: Callable[[], None]) -> None:
        self._is_patient = True
        try:
            action()
        except PeersLost:  # the controller is about to end this generation
            sys.stderr.flush()
            time.sleep(PEERS_LOST_SECONDS)
            os._exit(1)
        self._is_patient = False

    def end_step(self, step: int) -> None:
        """See Owner. Exits if the job must stop."""
        now = time.monotonic()
        self.step_seconds = now - self._stepped_at if self._boundaries else 0.0
        self._stepped_at = now
        self._boundaries += 1
        with self._inspecting():
            self._recording.find_networks()
        if self._is_saving:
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
            self._give_up(compact("heard_resume_ranks_apart"))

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
            self._give_up("")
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
        return problem or ("" if self.is_forced else recording.inexactness)

    def _capture(self, step: int) -> None:
        attempt = self._attempt
        self._report_step(time.monotonic())
        if agree_on_reason("SIGTERM" if attempt.handles_notice() else "", self._gather):
            self._give_up("")  # its state says "exit" now, so it saves and exits by itself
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
            self._give_up(problem)
        else:
            self._pending = pending

    def _try_capture(self, step: int) -> tuple[_Pending | None, str]:
        slowest = float(self._gather(np.array([self.step_seconds], np.float32)).max())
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
            self._give_up("")
            return
        state = LoopState(capture.state, pending.log, pending.files, witness)
        attempt.page.enter(Activity.SAVE, step)
        self._saver.save(pending.step, capture.arrays, capture.networks, capture.trained, state)
        self._announce()
        if self._is_stopping:
            self._spare.cancel()
            self._saver.wait()
            self._report_step(time.monotonic())
            self._stop()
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
        if comparison.is_refuted and not self.is_forced:
            restart_with(self._attempt, Ruling(comparison.doubt))
        report_comparison(self._attempt, Comparison(False, agree_on_reason(comparison.doubt, self._gather)))

    def _give_up(self, problem: str) -> None:
        """Save no further checkpoint. The earlier ones remain usable, unless a ruling says otherwise."""
        attempt = self._attempt
        self._is_saving = False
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
        if self._samples is not None and not (recording.randomness or self.is_forced):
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
