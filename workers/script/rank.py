"""Entry point of a script's rank process: it waits for a plan, runs the script and reports the outcome.

Importing this module imports MindSpore, which the fork server does in advance.
"""

import os
import signal
import socket
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn

import msgspec

from workers.common.error_text import log_error
from workers.common.errors import ProgramError, WorkerError
from workers.common.jobfolder.command import TOKENIZE_SCRIPT, is_tokenizing
from workers.common.messages.codes import Code
from workers.common.messages.compact import compact, expand
from workers.common.messages.reason import Reason
from workers.common.storage.backends import is_remote
from workers.common.storage.retrying import DELAYS, open_job_storage
from workers.common.wire.activity import ActivityPage
from workers.common.wire.progress import STARTUP
from workers.common.wire.protocol import Plan, Work
from workers.common.wire.reports import Failure
from workers.compute.device.runtime import describe_mindspore
from workers.compute.internals.communication import intercept_init
from workers.compute.internals.selftest import FAST_FORWARD, MODEL_RESUME, find_broken
from workers.compute.script import rng, running
from workers.compute.script.cells import Cells, gather, joined
from workers.compute.script.compilations import Compiler
from workers.compute.script.device import bind_device
from workers.compute.script.ending import end_script
from workers.compute.script.errors import RendezvousFailed
from workers.compute.script.model import watch
from workers.compute.script.running import seed_generators
from workers.rank import rank_main
from workers.rank.host_channel import HostChannel
from workers.rank.notice import has_own_handler, on_notice
from workers.script import hooks
from workers.script.attempt import Attempt, Ruling
from workers.script.completion import await_completion, mark_ended, wait_for_markers
from workers.script.fast_forward.loop import OwnLoop
from workers.script.mindformers.trainers import MindFormers
from workers.script.output_capture import OutputParser, capture_stream
from workers.script.rank_environment import build_backend_defaults, build_rank_variables, find_interface, get_local_rank
from workers.script.rendezvous import Rendezvous, reserve_port
from workers.script.start_checkpoint import load_start
from workers.script.tokenizing import run_tokenization
from workers.script.training import Stopped, Training
from workers.script.workspace import guard_checkpoints, open_workspace, release_checkpoints
from workers.snapshot.secret_references import SECRET_REFERENCES
from workers.snapshot.streams import OPEN_STREAMS

FAILURE_UPLOAD_SECONDS = 30.0
"""How long the report of a script's failure waits for the upload of its files."""
OWN_LOOP_SECONDS = 60.0
"""After this time without a training call, a script is assumed to have its own loop."""


class PreemptionNotice:
    """Reports a preemption notice (SIGTERM) to the host, and remembers whether the script has handled it itself."""

    def __init__(self, channel: HostChannel) -> None:
        self._channel = channel
        self._deliver = on_notice(lambda why: channel.update_report(notice=why))
        self._had_handler = False
        install = signal.signal

        def track_handler(number: int, handler: Any) -> Any:
            # A handler may uninstall itself before the notice thread can inspect it.
            self._had_handler |= has_own_handler()
            return install(number, handler)

        signal.signal = track_handler  # type: ignore[assignment]

    def is_noticed(self) -> bool:
        """Return whether this rank has received a notice."""
        self._deliver()
        return bool(self._channel.report.notice)

    def is_handled_by_script(self) -> bool:
        """Return whether a handler of the script may have received a notice."""
        return self.is_noticed() and (self._had_handler or has_own_handler())


def main(channel_number: int) -> int:
    """Run a rank on the given host socket descriptor and return its exit code."""
    output = OutputParser()
    for name in ("stdout", "stderr"):
        setattr(sys, name, capture_stream(getattr(sys, name), output))
        setattr(sys, f"__{name}__", getattr(sys, name))
    channel = HostChannel(socket.socket(fileno=channel_number), host_gone=lambda: os._exit(4))
    work = channel.take_work()
    os.environ.update(work.secrets)
    DELAYS.handler = channel.report_storage_delay
    SECRET_REFERENCES.register(work.secrets)
    preemption = PreemptionNotice(channel)
    notes = describe_mindspore()
    broken = find_broken(FAST_FORWARD, MODEL_RESUME) if notes and not is_tokenizing(work.script) else {}
    with reserve_port(work.listen) as reservation:
        host, port = reservation.getsockname()[:2]
        channel.update_report(state="ready", pid=os.getpid(), address=f"{host}:{port}", notes=notes)
        plan = channel.wait_plan(0)
        try:
            return _join_generation(work, plan, channel, output, preemption, broken)
        except WorkerError as error:
            folder = work.workspace if is_remote(work.storage) else work.code
            summary = Reason.from_error(error)
            text = log_error(error, folder)
            kind = "rendezvous" if isinstance(error, RendezvousFailed) else rank_main.classify_error(error)
            return _fail(channel, rank_main.failure_of(kind, summary, text, -1))
        except Exception as error:
            if not notes or isinstance(error, OSError | MemoryError):
                raise
            text = log_error(error, work.code)
            return _fail(channel, rank_main.failure_of("user", running.summarize_error(error), text, -1))


def _join_generation(
    work: Work,
    plan: Plan,
    channel: HostChannel,
    output: OutputParser,
    preemption: PreemptionNotice,
    broken: Mapping[str, str],
) -> int:
    """Run the script in its generation, and report its end. `broken` is the result of `find_broken`."""
    member = plan.member(work.host)
    if member is None or plan.restore is None:
        channel.update_report(state="stopped", generation=plan.generation)
        return 0
    storage = open_job_storage(work.storage)
    if storage.is_remote:  # downloads may outlast the startup timeout
        STARTUP.handler = lambda progress: channel.update_report(progress=progress)
    start = load_start(storage, work.job, plan.generation, plan.restore.below, member.rank, len(plan.members))
    attempt = Attempt(work, plan, member.rank, channel, storage, ActivityPage(Path("phase")), start)
    attempt.handles_notice = preemption.is_handled_by_script
    problem = _limit_recovery(attempt, broken)
    folder, files = open_workspace(attempt)
    cells = Cells()
    training = Training(attempt, cells, files, gather, joined, rng)
    compiler = Compiler(cells.bindings)
    if MODEL_RESUME not in broken:
        watch(training, compiler, files.recall_prefix)
    hooks.listen(training)
    rendezvous = _prepare_process_group(attempt)  # now, because the scheduler needs Muster on its PYTHONPATH
    if member.rank == 0:
        output.listen(attempt)
    _set_up_script(folder, has_path="PATH" in work.environment)
    loop = OwnLoop(attempt, files, compiler, output)
    training.on_takeover = loop.end
    MindFormers(attempt, training, files, gather).install()
    attempt.begin()
    if problem:
        attempt.announce(compact("heard_resume_left_alone", problem), reruns=True)
    channel.interrupt_by(lambda newer: _handle_plan(newer, attempt, training, loop))
    seed_generators(work.job, member.rank, is_resumable=training.wants_state)
    OPEN_STREAMS.install()
    if not is_tokenizing(work.script):
        guard_checkpoints(attempt, files)
    if training.wants_state:
        sys.addaudithook(files.observe_event)
    if training.wants_state and not broken and not is_tokenizing(work.script):
        loop.install()
    else:
        loop.end()
    try:
        failure = _run_script(attempt, folder, output, loop)
    except Stopped:
        return 0
    finally:
        rendezvous.release()
    return _report_end(attempt, failure, training, loop, preemption)


def _limit_recovery(attempt: Attempt, broken: Mapping[str, str]) -> str:
    """Return why the script may be rerun, or "". Raise ProgramError instead of discarding a checkpoint."""
    is_restorable = MODEL_RESUME not in broken and attempt.starts_from_hooks
    if not broken or is_restorable or attempt.work.resume == "script":
        return ""
    problem = compact(Code.HEARD_RESUME_INTERFACE, broken.get(MODEL_RESUME) or broken[FAST_FORWARD])
    if attempt.start.number > 0 and not attempt.reruns:
        raise ProgramError(Reason.of("script_cannot_restore", why=expand(problem), note=describe_mindspore()[0]))
    if MODEL_RESUME in broken:  # a fast-forward needs these interfaces too
        attempt.work = msgspec.structs.replace(attempt.work, resume="script")
        attempt.ruling = Ruling(problem, is_left_alone=True)
    return problem


def _prepare_process_group(attempt: Attempt) -> Rendezvous:
    """Export msrun's variables, select the rank's device, and intercept the script's `init()`."""
    kind = attempt.work.device
    os.environ.update(build_rank_variables(attempt.plan, attempt.rank, kind, os.environ))
    address = os.environ["MS_WORKER_IP"]
    os.environ.update(build_backend_defaults(kind, address, find_interface(address), os.environ))
    bind_device(kind, get_local_rank(attempt.plan, attempt.rank))
    rendezvous = Rendezvous(attempt, dict(os.environ), lambda reason: _abort(attempt, reason))
    intercept_init(rendezvous.join)
    return rendezvous


def _abort(attempt: Attempt, reason: Reason) -> NoReturn:
    """Report a failure of the process group, which is retried, and exit the process from any thread."""
    os._exit(_fail(attempt.channel, rank_main.failure_of("rendezvous", reason, "", attempt.step)))


def _set_up_script(folder: Path, *, has_path: bool) -> None:
    """Bind `muster.script` to this rank, and set up the script's environment."""
    import muster

    muster.script = hooks  # type: ignore[attr-defined]
    sys.modules["muster.script"] = hooks
    running.set_up_environment(folder, has_path=has_path)


def _handle_plan(newer: Plan, attempt: Attempt, training: Training, loop: OwnLoop) -> None:
    """Exit on a stop request if no training hook would handle it. Files that the script saved are kept."""
    if newer.generation <= attempt.plan.generation:
        return
    if training.is_under_way or attempt.handles_notice():
        return
    if not attempt.storage.is_remote and not loop.coordinator.is_under_way:
        loop.forget_try()
        attempt.prepare_stop()
        _exit_stopped(newer, attempt)
    threading.Thread(target=_stop_later, args=(newer, attempt, training, loop), name="stop", daemon=True).start()


def _stop_later(newer: Plan, attempt: Attempt, training: Training, loop: OwnLoop) -> None:
    """Let an own loop stop with a checkpoint if it still makes steps. Otherwise upload the files, and exit."""
    loop.coordinator.wait_while_stepping()
    if training.is_under_way or attempt.handles_notice():
        return
    loop.forget_try()
    attempt.prepare_stop()
    if attempt.storage.is_remote:  # an early exit would fail the scripts of the ranks that are still uploading
        wait_for_markers(attempt, "stopped")
    if not training.is_under_way:
        _exit_stopped(newer, attempt)


def _exit_stopped(newer: Plan, attempt: Attempt) -> NoReturn:
    attempt.channel.update_report(
        state="stopped", generation=newer.generation, lived=newer.generation, entered=attempt.step
    )
    os._exit(0)


def _report_end(
    attempt: Attempt, failure: Failure | None, training: Training, loop: OwnLoop, preemption: PreemptionNotice
) -> int:
    """Report the outcome of a script that has returned or raised, and return the exit code."""
    if preemption.is_noticed():  # whatever its exit code, the script may have left its work unfinished
        end_script()
        attempt.report_stopped()
        return 0
    if failure is not None:
        upload = threading.Thread(target=attempt.persist_files, name="workspace", daemon=True)
        upload.start()
        upload.join(FAILURE_UPLOAD_SECONDS)
        return _fail(attempt.channel, failure)
    loop.coordinator.finish()
    weights, checkpoint = training.finish()
    end_script()
    release_checkpoints(attempt)
    mark_ended(attempt)  # first, because the final save waits for the other ranks' scripts
    weights, checkpoint = loop.coordinator.save_final() or (weights, checkpoint)
    result = await_completion(attempt, weights, checkpoint)
    attempt.delete_resume_files()
    attempt.channel.update_report(state="finished", result=result)
    return 0


def _run_script(attempt: Attempt, folder: Path, output: OutputParser, loop: OwnLoop) -> Failure | None:
    """Run the script to its end; return why it failed, if it did."""
    argv = attempt.work.script
    try:
        if is_tokenizing(argv):
            run_tokenization(attempt, argv[len(TOKENIZE_SCRIPT) :])
        else:
            with _warning_of_rerun(attempt):
                running.run(argv, folder)
    except SystemExit as error:
        loop.check_arrival("")
        if error.code not in (None, 0):
            if isinstance(error.code, str):
                sys.stderr.write(f"{error.code}\n")
            code = error.code if isinstance(error.code, int) else 1
            summary = Reason.of("script_exit", script=running.entry_name(argv), code=code)
            return _describe_failure(attempt, summary, "\n".join(output.last))
    except (Stopped, WorkerError):  # raised by Muster, not by the script
        raise
    except BaseException as error:
        loop.check_arrival(repr(error))
        return _describe_failure(attempt, running.summarize_error(error), log_error(error, folder, is_script=True))
    loop.check_arrival("")
    return None


@contextmanager
def _warning_of_rerun(attempt: Attempt) -> Iterator[None]:
    """Warn of a rerun that no training call reports: a requested one, or that of a loop which prints no loss."""
    if attempt.work.resume == "script" and not attempt.has_announced_rerun:
        attempt.announce(compact("heard_resume_left_alone", compact(Code.HEARD_RESUME_REQUESTED)), reruns=True)
    timer = threading.Timer(OWN_LOOP_SECONDS, attempt.announce_own_loop)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _describe_failure(attempt: Attempt, summary: str, text: str) -> Failure:
    """Return a script's failure. Before the first step it counts as a user error; later, the node may be the cause."""
    kind = "step" if attempt.step > attempt.entered else "user"
    return rank_main.failure_of(kind, summary, text, attempt.step)


def _fail(channel: HostChannel, failure: Failure) -> int:
    sys.stderr.flush()
    channel.update_report(state="failed", failure=failure)
    return 1


def run_and_exit(channel_number: int) -> NoReturn:
    """Run a rank and exit the process."""
    rank_main.run_and_exit(channel_number, main)


if __name__ == "__main__":
    run_and_exit(int(sys.argv[1]))
