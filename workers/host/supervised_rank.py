"""Supervision of one rank process: tracks its reports, forwards its records and logs, and detects hangs."""

import contextlib
import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from itertools import islice
from pathlib import Path

import msgspec
import psutil

from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason
from workers.common.storage.disks import measure_disk, probe_disk
from workers.common.wire.activity import read_page
from workers.common.wire.frames import read_frame, unpack
from workers.common.wire.protocol import Work
from workers.common.wire.reports import IN_STEPS, Exit, RankReport, Record, Stuck, Usage
from workers.host.cann import CompilerWatcher
from workers.host.disk_faults import attribute_crash, attribute_failure, probe_job_disks
from workers.host.hang_evidence import HangWatcher, sample_process
from workers.host.hang_rules import StartupClock
from workers.host.outbox import MAX_BATCH_RECORDS, Outbox
from workers.host.output import RateLimit
from workers.host.process import RankProcess
from workers.host.redactor import Redactor
from workers.memory.process_tree import list_children

RANK_POLL_SECONDS = 0.5
"""Polling interval for the rank's process and output."""
FINAL_STATES = ("finished", "failed", "stopped")
"""After a report of these, the controller may terminate the host before the process has exited."""
MEASURE_SECONDS = 5.0
"""Sampling interval. Reading a large process's memory usage takes milliseconds."""
OUTPUT_GAP = "[Some output may be lost here: {why}]"


class Meter:
    """Samples the CPU and memory usage of a process tree, and its folder's disk. No decision depends on it."""

    def __init__(self, pid: int, folder: Path = Path()) -> None:
        self._pid = pid
        self._folder = folder
        self._sampled_at = time.monotonic()
        self._cpu_seconds = 0.0
        self._usage: Usage | None = None

    def sample(self) -> Usage | None:
        """Return the latest usage, or None before the first sample and after the process exits."""
        now = time.monotonic()
        if now - self._sampled_at < MEASURE_SECONDS:
            return self._usage
        try:
            spent, memory = _measure_tree(psutil.Process(self._pid))
        except psutil.Error:
            return None
        # The total can drop when a child exits.
        cores = max(0.0, spent - self._cpu_seconds) / (now - self._sampled_at)
        self._sampled_at = now
        self._cpu_seconds = spent
        self._usage = Usage(cores, memory, *measure_disk(self._folder))
        return self._usage


def _measure_tree(root: psutil.Process) -> tuple[float, int]:
    """Return a process tree's CPU seconds and proportional set size (PSS) in bytes."""
    seconds = 0.0
    memory = 0
    for process in (root, *list_children(root, recursive=True)):
        times = process.cpu_times()
        seconds += times.user + times.system
        memory += process.memory_full_info().pss
    return seconds, memory


class SupervisedRank:
    """A running rank and its last known state. `notify` is called on each change, with True if it is urgent."""

    def __init__(
        self,
        process: RankProcess,
        work: Work,
        outbox: Outbox,
        notify: Callable[["SupervisedRank", bool], None],
        launched_at: float | None = None,
    ) -> None:
        self.process = process
        self.work = work
        self._outbox = outbox
        self._notify = notify
        self._redactor = Redactor(work.secrets.values())
        self._reading = threading.Lock()
        self._log_limit = RateLimit(work.log_mib_per_hour)
        self._startup = StartupClock(launched_at or time.monotonic(), work.patience)
        self._reporting = threading.Lock()
        self.standby_clock: StartupClock | None = None
        """Times the standby that the rank builds within its own process."""
        self.generation = 0
        """The generation of the latest plan sent to the rank."""
        self.report = RankReport()
        self.exit: Exit | None = None
        """How the process ended; None while it runs."""
        self.stuck: Stuck | None = None
        self.usage: Usage | None = None
        self._rank_trouble = ""
        self._scratch_trouble = NOTHING
        """Reported unless the rank has trouble of its own."""
        self._probed_at = time.monotonic()

    def run(self) -> None:
        """Supervise the rank until it exits."""
        has_ended = threading.Event()
        monitor = threading.Thread(target=self._monitor, args=(has_ended,), name="tender", daemon=True)
        monitor.start()
        self._listen()
        ended = self.process.wait() or Exit(None, None, False, "")
        has_ended.set()
        monitor.join()  # collect all output before reporting the exit
        if self.report.state in IN_STEPS:  # the last report may be many steps old
            step = read_page(self.process.folder / "phase")[1]
            self.report = msgspec.structs.replace(self.report, applied=max(self.report.applied, step))
        self.process.close()
        if self.report.state not in FINAL_STATES:
            disk_problem = probe_job_disks(self.work, self.process.folder)
            if failure := attribute_crash(ended, disk_problem, self.report.applied):
                self.report = msgspec.structs.replace(self.report, state="failed", failure=failure)
        self.exit = ended
        self._notify(self, True)

    def dismiss(self) -> None:
        """Kill this rank's process group, leaving the host's other rank running."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)

    def _listen(self) -> None:
        while (frame := _try_read_frame(self.process.channel)) is not None:
            message = unpack(frame)
            if isinstance(message, RankReport):
                self._take_report(self._attribute_failure(self._redactor.mask_report(message)))
            else:
                self._outbox.add(tuple(map(self._redactor.mask_record, message)))

    def _take_report(self, report: RankReport) -> None:
        is_update = not _is_routine_progress(msgspec.structs.replace(self.report, trouble=self._rank_trouble), report)
        if is_update:  # collect output first: the report may cause this host to be terminated
            self._take_lines(is_over=report.state in FINAL_STATES)
        with self._reporting:
            self._startup.observe_report(report, time.monotonic())
            self._rank_trouble = report.trouble
            self.report = msgspec.structs.replace(
                report, progress_seconds=self._startup.progress_seconds, trouble=report.trouble or self._scratch_trouble
            )
        self._notify(self, is_update)

    def _attribute_failure(self, report: RankReport) -> RankReport:
        """Return the report, with its failure attributed to a disk that may have caused it."""
        if (failure := report.failure) is None:
            return report
        problem = probe_job_disks(self.work, self.process.folder)
        failure = attribute_failure(failure, problem, is_own_write=failure.kind == "storage")
        return msgspec.structs.replace(report, failure=failure)

    def _monitor(self, has_ended: threading.Event) -> None:
        watcher = HangWatcher(self.process, self.work.patience, self.work.script)
        meter = Meter(self.process.pid, self.process.folder)
        compiler = CompilerWatcher(self.process.kernel_cache)
        while not has_ended.wait(RANK_POLL_SECONDS):
            if self.process.has_ended():
                # The rank has ended, but a child that it forked may keep its end of the channel open.
                with contextlib.suppress(OSError):
                    self.process.channel.shutdown(socket.SHUT_RDWR)
            self.process.expire_low_priority()
            self._take_lines()
            self._probe_scratch()
            last_stuck = self.stuck
            last_usage = self.usage
            self.stuck = self._sample_rank(watcher, compiler)
            self.usage = meter.sample()
            has_new_diagnosis = self.stuck != last_stuck
            if has_new_diagnosis or self.usage != last_usage:
                self._notify(self, has_new_diagnosis)
        self._take_lines(is_over=True)

    def _probe_scratch(self) -> None:
        """Periodically check the scratch folder. The rank trains without it, but its output is dropped."""
        if time.monotonic() - self._probed_at < MEASURE_SECONDS:
            return
        self._probed_at = time.monotonic()
        problem = probe_disk(self.process.folder)
        trouble = problem and Reason.of(Code.SCRATCH_UNWRITABLE, why=problem)
        if trouble == self._scratch_trouble:
            return
        if problem:
            marker = OUTPUT_GAP.format(why=problem)
            self._outbox.add((Record("line", self.generation, self.report.applied, marker, time.time()),))
        with self._reporting:
            self._scratch_trouble = trouble
            self.report = msgspec.structs.replace(self.report, trouble=self._rank_trouble or trouble)
        self._notify(self, True)

    def _sample_rank(self, watcher: HangWatcher, compiler: CompilerWatcher) -> Stuck | None:
        """Report any startup progress, and return the suspected hang."""
        if (tree := sample_process(self.process.pid)) is None:
            return None
        is_compiling = compiler.is_compiling(tree.names)
        with self._reporting:
            self._startup.observe_cpu(tree.cpu_seconds, time.monotonic(), compiles_operators=is_compiling)
            has_progressed = self._startup.progress_seconds != self.report.progress_seconds
            self.report = msgspec.structs.replace(self.report, progress_seconds=self._startup.progress_seconds)
        if is_compiling and (clock := self.standby_clock) is not None:
            clock.observe_cpu(tree.cpu_seconds, time.monotonic(), compiles_operators=True)
        if has_progressed or is_compiling:
            self._notify(self, False)
        stuck = watcher.sample(self.report, tree, is_compiling=is_compiling)
        return stuck and msgspec.structs.replace(stuck, stack=self._redactor.mask_text(stuck.stack))

    def _take_lines(self, *, is_over: bool = False) -> None:
        """Move new log lines to the outbox.

        This waits while the outbox is full, even without lines, so that a rank that waits for it is not taken as hung.
        """
        with self._reading:
            self._log_limit.refill()
            lines = iter(self.process.output.take(self._log_limit, is_over=is_over))
            step = self.report.applied
            has_more = True
            while has_more:
                batch = [*islice(lines, MAX_BATCH_RECORDS)]
                now = time.time()
                self._outbox.add(tuple(Record("line", self.generation, step, line, now) for line in batch))
                has_more = len(batch) == MAX_BATCH_RECORDS


def _is_routine_progress(before: RankReport, now: RankReport) -> bool:
    """Return whether a report only advances startup or training, so that the controller need not be woken up."""
    if now.progress != before.progress:
        return now == msgspec.structs.replace(before, progress=now.progress, progress_seconds=now.progress_seconds)
    fields = [(each.generation, each.saved, each.notice, each.trouble, each.standby) for each in (before, now)]
    is_first_step = before.step <= now.entered < now.step
    return now.state == before.state == "training" and fields[0] == fields[1] and not is_first_step


def _try_read_frame(channel: socket.socket) -> bytes | None:
    try:
        return read_frame(channel)
    except OSError:
        return None
