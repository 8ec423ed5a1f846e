"""Hang monitoring: samples a rank's process state, CPU time and activity, and captures its stack.

It needs no cooperation from the rank. The decision rules are in hang_rules.py.

A sleep is recognized by its system call, whose number is in `/proc/PID/syscall`. Without ptrace permission, a sleep
looks like any blocking call. Only the training thread counts, because a timer thread also sleeps during a deadlock.
Wrapping `time.sleep` would miss earlier imports of it, and sleeps in C.

A busy wait is recognized by its thread and its stack. In PyNative mode, a collective blocks a background thread, and
the training thread spins in a later call such as `Tensor.asnumpy`. An evaluation has the same stack, but its operators
use CPU time in other threads. So a rank waits if only its training thread runs, and py-spy finds the same MindSpore
call every 30 s. In graph mode, a waiting rank is idle.
"""

import contextlib
import platform
import re
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from workers.common.jobfolder.command import is_tokenizing
from workers.common.storage.disks import names_disk
from workers.common.storage.retrying import names_data
from workers.common.wire.activity import Activity, read_device_wait, read_page
from workers.common.wire.reports import IN_STEPS, RankReport, Stuck
from workers.host.hang_rules import (
    BLAMELESS_ACTIVITIES,
    EARLY_ACTIVITIES,
    BusyWait,
    ProcessCounters,
    ProcessSample,
    SampleHistory,
    add_sample,
    check_busy_wait,
    detect_hang,
    update_busy_wait,
)
from workers.host.process import RankProcess
from workers.isolation.processes import read_private
from workers.memory.system import parse_counters

TICKS_PER_SECOND = 100
"""The clock ticks of /proc, the same on every Linux."""
STACK_TIMEOUT_SECONDS = 2.0
# Size limits for the reported stack and output tail.
MAX_STACK_CHARACTERS = 6000
MAX_OUTPUT_CHARACTERS = 1000
THREAD_STATES_AFTER_SECONDS = 5.0
"""The inactivity after which every sample includes the threads' states. A rank may have hundreds of threads."""
CLOCK_NANOSLEEP = 115 if platform.machine() == "aarch64" else 230
"""The number of the system call behind `time.sleep`. Waits for locks, queues and sockets use other calls."""


@dataclass(frozen=True, slots=True)
class ProcessTree:
    """A process and its descendants."""

    state: str
    """The root's state, as /proc names it, or R if a descendant runs."""
    cpu_seconds: float
    names: frozenset[str]
    pids: tuple[int, ...] = ()
    """The root's comes first."""


class HangWatcher:
    """Watches one rank process for signs that it hangs."""

    def __init__(self, process: RankProcess, patience: float, script: Sequence[str] = ()) -> None:
        self._process = process
        self._is_script = bool(script)
        self._runs_own_loop = bool(script) and not is_tokenizing(script)
        self._patience = patience
        self._history: SampleHistory | None = None
        self._busy_wait: BusyWait | None = None
        self._step_seconds = 0.0
        self._stuck: Stuck | None = None

    def sample(self, report: RankReport, tree: ProcessTree, *, is_compiling: bool) -> Stuck | None:
        """Add a sample and return the suspected hang, if any. The value is stable while the diagnosis is."""
        # The controller enforces the timeouts for startup and between generations.
        phase = Activity.SEND if report.state == "forming" else Activity.IDLE
        step = report.applied
        device_wait = 0
        progress = None
        page_counters = (0, 0)
        is_unreported = False
        if report.state in IN_STEPS:
            page = self._process.folder / "phase"
            phase, step, counter = read_page(page)
            # A generation's first steps may take longer, and a script may do anything within a step.
            if report.step_seconds and not self._is_script:
                progress = counter
            page_counters = (counter, read_device_wait(page))
            phase, device_wait = _find_computation(phase, *page_counters)
            if self._runs_own_loop and phase in (Activity.IDLE, Activity.EVALUATE):
                is_unreported = phase is Activity.IDLE
                phase = Activity.EVALUATE
                step = report.applied  # a custom loop may report its steps without updating the page
        state = tree.state
        # Any activity may wait for the disk or the data, and a replacement would too.
        if names_disk(report.trouble) or names_data(report.trouble):
            phase = Activity.IDLE
        if phase is Activity.SAVE:  # a thread writes the checkpoint
            if report.trouble:  # no timeout during a storage outage
                phase = Activity.IDLE
            if "D" in _read_thread_states([self._process.pid]):
                state = "D"
        now = time.monotonic()
        sample = ProcessSample(now, state, tree.cpu_seconds, phase, step, is_compiling, device_wait, progress)
        sample = replace(sample, page_counters=page_counters, is_unreported=is_unreported)
        self._history = add_sample(self._history, self._add_signs_of_progress(sample, tree.pids))
        self._step_seconds = report.step_seconds or self._step_seconds
        found = self._diagnose(self._history)
        if _get_diagnosis(found) != _get_diagnosis(self._stuck):
            if found is not None and (found.how != "waiting" or found.is_deadlocked):
                found = self._with_evidence(found)
            self._stuck = found
        return self._stuck

    def _diagnose(self, history: SampleHistory) -> Stuck | None:
        """Apply the rules. Only a plain script calls MindSpore's collectives, in which a rank may spin."""
        found = detect_hang(history, self._step_seconds, self._patience)
        if not self._runs_own_loop:
            return found
        self._busy_wait = update_busy_wait(self._busy_wait, history, lambda: _stack(self._process.pid))
        return check_busy_wait(self._busy_wait, found, self._step_seconds, self._patience)

    def _add_signs_of_progress(self, sample: ProcessSample, pids: Sequence[int]) -> ProcessSample:
        """Add what the early timeout and the deadlock timeout need to tell a long pause from a hang."""
        if sample.phase is Activity.IDLE or not pids:
            return sample
        has_early_timeout = sample.progress is not None and sample.phase in EARLY_ACTIVITIES
        needs_threads = False
        if (history := self._history) is not None:
            is_overdue = has_early_timeout and history.pauses.current > self._step_seconds
            needs_threads = is_overdue or sample.at - history.inactivity.since > THREAD_STATES_AFTER_SECONDS
        return replace(
            sample,
            thread_states=_read_thread_states(pids if needs_threads else ()),
            counters=read_process_counters(pids),
            is_sleeping=has_early_timeout and sample.phase is Activity.FETCH and _is_sleeping(pids[0]),
        )

    def _with_evidence(self, stuck: Stuck) -> Stuck:
        """Attach the rank's thread stacks and output tail."""
        lines = self._process.output.tail()[-MAX_OUTPUT_CHARACTERS:].strip()
        stack = _stack(self._process.pid) + (f"\nwritten last:\n{lines}" if lines else "")
        return msgspec.structs.replace(stuck, stack=stack)


def _get_diagnosis(stuck: Stuck | None) -> tuple[str, int, bool, bool, bool] | None:
    return None if stuck is None else (stuck.how, stuck.step, stuck.is_certain, stuck.is_early, stuck.is_deadlocked)


def sample_process(pid: int) -> ProcessTree | None:
    """Sample a process tree; None when the process is gone."""
    try:
        head, _, tail = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")
        children = [
            child for task in Path(f"/proc/{pid}/task").iterdir() for child in (task / "children").read_text().split()
        ]
    except OSError:
        return None
    name = head.partition("(")[2]
    fields = tail.split()
    subtrees = [found for child in children if (found := sample_process(int(child))) is not None]
    # Include reaped children, or the total would drop when a child exits.
    ticks = sum(int(field) for field in fields[11:15])
    is_stopped = fields[0] == "T"
    has_running_child = any(tree.state == "R" for tree in subtrees)
    state = "R" if has_running_child and not is_stopped else fields[0]
    seconds = ticks / TICKS_PER_SECOND + sum(tree.cpu_seconds for tree in subtrees)
    names = frozenset({name}).union(*(tree.names for tree in subtrees))
    return ProcessTree(state, seconds, names, (pid, *(each for tree in subtrees for each in tree.pids)))


def read_process_counters(pids: Sequence[int]) -> ProcessCounters:
    """Return the counters of a process tree. The main thread of its first process is the training thread."""
    io_bytes = 0
    resident_bytes = 0
    waits = 0
    main_ticks = 0
    for pid in pids:
        with contextlib.suppress(OSError):  # the process ended meanwhile, or the kernel does not count I/O
            status = Path(f"/proc/{pid}/status").read_bytes()
            resident_bytes += parse_counters(status).get("VmRSS", 0)
            if pid == pids[0]:
                waits = sum(map(int, re.findall(rb"\nvoluntary_ctxt_switches:\s+(\d+)", status)))
                fields = Path(f"/proc/{pid}/task/{pid}/stat").read_bytes().rpartition(b")")[2].split()
                main_ticks = sum(map(int, fields[11:13]))
            io_bytes += sum(map(int, re.findall(rb"[rw]char: (\d+)", read_private(Path(f"/proc/{pid}/io")))))
    return ProcessCounters(io_bytes, resident_bytes, waits, main_ticks / TICKS_PER_SECOND)


def _is_sleeping(pid: int) -> bool:
    """Return whether the main thread is in a sleep call. Like py-spy, this needs ptrace permission."""
    with contextlib.suppress(OSError):  # the process ended meanwhile, or the kernel does not report system calls
        return read_private(Path(f"/proc/{pid}/syscall")).startswith(b"%d " % CLOCK_NANOSLEEP)
    return False


def _find_computation(phase: Activity, counter: int, device_wait: int) -> tuple[Activity, int]:
    """Return the activity, and the number of a token or a device wait within it that has the timeout of a pass."""
    if phase is Activity.ROLLOUT:
        return Activity.COMPUTE, counter
    return (Activity.COMPUTE, device_wait) if device_wait and phase in BLAMELESS_ACTIVITIES else (phase, 0)


def _read_thread_states(pids: Iterable[int]) -> frozenset[str]:
    """Return the states of these processes' threads. In state D, a thread waits for a disk."""
    states = set()
    for pid in pids:
        with contextlib.suppress(OSError):  # the process ended meanwhile
            for task in Path(f"/proc/{pid}/task").iterdir():
                with contextlib.suppress(OSError):  # the thread did
                    states.update((task / "stat").read_text(errors="replace").rpartition(")")[2].split()[:1])
    return frozenset(states)


def _stack(pid: int) -> str:
    """Return the Python stacks of a process, which py-spy reads from outside, or why it cannot."""
    command = [str(Path(sys.executable).with_name("py-spy")), "dump", "--nonblocking", "--pid", str(pid)]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=STACK_TIMEOUT_SECONDS, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"(stack trace unavailable: {error})"
    return (
        done.stdout[:MAX_STACK_CHARACTERS].strip()
        or f"(stack trace unavailable: {' '.join(done.stderr.split())[:500]})"
    )
