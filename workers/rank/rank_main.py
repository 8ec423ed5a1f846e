"""Entry point of a rank process.

It reads its configuration, builds the program, runs the reproducibility probe, and trains in successive generations.
"""

import contextlib
import gc
import logging
import os
import re
import socket
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from workers.common.collector import freeze_imports
from workers.common.error_text import format_traceback, log_error, summarize
from workers.common.errors import (
    BadStep,
    Corruption,
    DeviceUnusable,
    PartitionReleased,
    PeerLost,
    ProgramError,
    StepAborted,
    StorageError,
    UnfitNode,
    WorkerError,
)
from workers.common.messages.reason import Reason
from workers.common.mindspore_versions import attribute_to_release
from workers.common.release import mark_release
from workers.common.storage.disks import replace_output_streams
from workers.common.storage.retrying import DELAYS, open_job_storage
from workers.common.wire.activity import ActivityPage
from workers.common.wire.progress import STARTUP
from workers.common.wire.protocol import Plan, Work
from workers.common.wire.reports import Failure, Lost
from workers.compute.device.faults import attribute_to_device
from workers.compute.transport.hccl_library import reset_expansion_mode, set_socket_defaults
from workers.rank.host_channel import HostChannel
from workers.rank.notice import on_notice

if TYPE_CHECKING:
    from workers.collectives.links import Listener
    from workers.rank.session import Session

DUMP_FILE_REFERENCE = re.compile(r"\s*\(?See file '[^']*' for more details[^\n]*")
"""MindSpore's reference to a dump file, which is deleted before the user sees the message."""


@dataclass(slots=True)
class Stopwatch:
    """Measures and reports the duration of each startup phase."""

    channel: HostChannel
    since: float

    def lap(self, name: str) -> None:
        """Report the seconds since the last lap as `name`."""
        now = time.monotonic()
        self.channel.report_durations(**{name: now - self.since})
        self.since = now


def restore_priority() -> None:
    """Give all threads and child processes, such as dataset workers, the host's priority."""
    with contextlib.suppress(PermissionError, ProcessLookupError):  # the priority was never lowered
        os.setpriority(os.PRIO_PGRP, os.getpid(), os.getpriority(os.PRIO_PROCESS, os.getppid()))


class LogFormatter(logging.Formatter):
    """Omits Muster's frames from the logged traceback of an error in user code."""

    def __init__(self, code: str) -> None:
        super().__init__()
        self._code = code

    def formatException(self, ei: tuple[Any, BaseException | None, Any]) -> str:
        """Return an error's traceback without Muster's own frames."""
        _, error, _ = ei
        if error is None:
            return ""
        return (format_traceback(error, self._code) or str(error)).rstrip()


def run(channel: HostChannel, work: Work) -> None:
    """Build, probe, and train until the job is done or this rank has left it."""
    watch = Stopwatch(channel, time.monotonic())
    on_notice(lambda why: channel.update_report(notice=why))
    channel.update_report(state="importing", pid=os.getpid())
    if work.device == "npu":
        set_socket_defaults(work.listen)
        reset_expansion_mode()
    # After the first report, because these imports take seconds in a rank that was not forked, as on an accelerator.
    with freeze_imports():
        from ..collectives.links import listen
        from ..collectives.memory import open_memory
        from ..compute.device.arrays import LINK
        from ..compute.internals.compiler import report_compilations
        from ..numerics.flat_buffer import aligned_zeros
        from .preparation import prepare
        from .session import Session

    watch.lap("import")
    memory = open_memory()
    listener = listen(work.listen, memory)
    page = ActivityPage(Path("phase"))
    LINK.publish_wait = page.awaiting_device
    channel.update_report(state="building")
    STARTUP.handler = lambda progress: channel.update_report(progress=progress)
    if work.goal == "plan":
        from .profiling.cost_profile import run_planning_job

        with report_compilations():
            run_planning_job(work, channel, listener)
        return
    with report_compilations(), contextlib.ExitStack() as startup:
        with STARTUP.track("building"):
            if work.elastic_script:
                from ..conformance.process import remember_environment
                from .script_callbacks import starting_script

                remember_environment()
                work = startup.enter_context(starting_script(work))
            prepared = prepare(work, aligned_zeros if memory is None else memory.floats)
        watch.lap("build")
        channel.update_report(state="compiling")
        gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
        with STARTUP.track("checking"):
            digests = mark_step_rules(prepared.probe(page), work, has_scaler=prepared.step.model.scaler is not None)
    if not work.separates_releases:  # that controller then rejects a rank of another release at no cost to the job
        digests = mark_release(digests)
    if work.layout.ranks > 1 and work.execution == "graph":  # these digests depend on the partition
        digests = {f"{name} of seat {work.mesh_position}": digest for name, digest in digests.items()}
    watch.lap("probe")
    storage = open_job_storage(work.storage)
    if prepared.export is not None:  # this may copy a vision encoder, for which peers must not wait in a collective
        prepared.export.store(storage, work.job)
    if work.is_newcomer:
        restore_priority()
    channel.update_report(
        state="ready",
        address=listener.address,
        probe=digests,
        numeric_class=prepared.numeric_class,
        load=prepared.step.load,
    )
    session = Session(work, prepared, channel, storage, page)
    del prepared  # the session frees it after a layout change
    plan = session.wait_plan(0)
    while not run_generation(session, plan, listener, channel):
        plan = session.wait_plan(plan.generation)


def mark_step_rules(digests: dict[str, str], work: Work, *, has_scaler: bool) -> dict[str, str]:
    """Make the digests differ from those of releases that treated overflows (0.3.0) or spikes (0.4.0) differently.

    A job with `determinism: relaxed` compares only the sample ids.
    """
    if work.anomaly.action == "fail" and not has_scaler:
        return digests
    marked = digests.keys() & {"gradient", "sample_ids"}
    version = 2 if work.anomaly.action == "fail" else 3
    return digests | {name: f"{digests[name]}, step rules {version}" for name in marked}


def run_generation(session: "Session", plan: Plan, listener: "Listener", channel: HostChannel) -> bool:
    """Train in one generation. Return whether this rank is done with the job."""
    if not plan.needs(session.work.host):
        session.leave(plan)
        return True
    channel.update_report(state="forming", lost=None)
    try:
        return session.join(plan, listener)
    except PeerLost as error:
        channel.update_report(
            state="parked", generation=plan.generation, lost=Lost(error.ranks, Reason.from_error(error), error.is_cut)
        )
    except StepAborted:
        channel.update_report(state="parked", generation=plan.generation, lost=None)
    return False


def classify_error(error: WorkerError) -> str:
    """Return the failure kind of an error that Muster raised."""
    if isinstance(error, ProgramError):
        return "user"
    return "storage" if isinstance(error, StorageError | PartitionReleased | DeviceUnusable | UnfitNode) else "muster"


def _failure(error: BaseException, channel: HostChannel, text: str) -> Failure:
    if isinstance(error, Corruption):
        named = error.hosts, error.outvoted_hosts, error.other_samples_hosts
        return Failure("corruption", Reason.from_error(error), "", error.trusted, *named)
    if isinstance(error, WorkerError):
        kind = classify_error(error)
    elif channel.report.state == "importing":
        kind = "storage"  # no user code has run yet, so retry on another node
    else:  # An error before the first step is a user error. During a step, the node may be the cause.
        kind = "step" if channel.report.state in ("training", "evaluating", "saving") else "user"
    cause = error.__cause__
    summary = Reason.from_error(error) if isinstance(error, WorkerError) else f"{type(error).__name__}: {error}"
    has_distinct_cause = cause is not None and str(cause) not in summary and summary not in str(cause)
    if has_distinct_cause:
        summary = Reason.of("caused", what=summary, cause=f" ({type(cause).__name__}: {cause})")
    step = channel.report.applied
    if isinstance(error, BadStep):  # the failure names the step that was not applied
        step += 1
    summary = attribute_to_release(error, attribute_to_device(error, summary))
    return failure_of(kind, summary, DUMP_FILE_REFERENCE.sub("", text), step)


def failure_of(kind: str, summary: str, text: str, step: int) -> Failure:
    """Build a Failure with a truncated summary and traceback."""
    # File names may contain invalid UTF-8, which MessagePack strings cannot hold.
    text = text.encode("utf-8", "backslashreplace").decode()
    return Failure(kind, summarize(summary), text[-16000:], step)


def main(channel_number: int) -> int:
    """Run a rank on the given host socket descriptor and return its exit code."""
    del sys.argv[1:]  # user code may parse the command line, also later in a forked data worker
    replace_output_streams()
    channel = HostChannel(socket.socket(fileno=channel_number), host_gone=lambda: os._exit(4))
    work = channel.take_work()
    os.environ.update(work.secrets)
    handler = logging.StreamHandler(sys.stdout)
    handler.setFormatter(LogFormatter(work.code))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    DELAYS.handler = channel.report_storage_delay
    try:
        run(channel, work)
    except (Exception, SystemExit) as error:  # a dataset function may call sys.exit
        text = log_error(error, work.code)  # before the report, which may cause the host to be terminated
        channel.update_report(state="failed", failure=_failure(error, channel, text))
        return 1
    channel.flush()
    return 0


def run_and_exit(channel_number: int, entry: Callable[[int], int] = main) -> NoReturn:
    """Run a rank and exit the process."""
    code = entry(channel_number)
    sys.stdout.flush()
    sys.stderr.flush()
    # The outcome is already reported, so exit without joining MindSpore's or the program's threads.
    os._exit(code)


if __name__ == "__main__":
    run_and_exit(int(sys.argv[1]))
