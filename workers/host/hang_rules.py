"""Hang detection rules: pure decisions from a rank's process samples, reported activity and startup progress.

A rank that is waiting for its peers is not at fault. Its wait is evidence against those peers.

The early timeout is much shorter than the regular one, so each of its conditions excludes a healthy cause of a pause:

- The rank's progress counter has not changed. Every fetch, pass and model-parallel wait increments it, so a slow rank
  or a long sequence does not count as hung.
- Its processes' I/O and the change of their resident memory total less than 1 MiB. This excludes a download, an index
  that is being built, and a compilation in the user's code.
- While loading data, the training thread has not woken from a wait, and is not asleep. This excludes polling and
  retries. Passes are exempt, because a rank polls a hung device too.
- The rank is loading data, computing or updating, and has measured this generation's steps. This excludes compilation,
  evaluation, checkpoints and warm-up.
- No thread waits for a core or, while loading data, for a disk. This excludes a busy node and a slow file system.
- The pause is four times the longest one that the rank has recovered from in this activity.
- The controller also requires that the stalled ranks are on one node, since a data server may stall several, and that
  the job has a `HANG` retry left, since a pause may recur in each epoch.

For the early timeout, CPU time is no sign of progress, because an infinite loop uses it too. Page faults are none
either, because NUMA balancing causes them in any running process. Scripts have no early timeout, because their steps
may include evaluations and saves, and their waiting ranks look like the hung one.

A wait for the rank's own device counts as computation, even during a collective or between steps. Otherwise a rank with
a hung device would seem to wait for its peers, and no rank would be blamed. Each wait has its own timeout.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

import msgspec

from workers.common.storage.retrying import names_data
from workers.common.wire.activity import SCRIPT_PHASE, Activity
from workers.common.wire.reports import RankReport, Stuck

STOPPED_SECONDS = 1.0
"""Minimum time in the stopped state, since a shell may suspend a process briefly."""
MAX_SAMPLE_GAP_SECONDS = 3.0
"""A longer gap between samples resets the history, because the whole node may have stalled."""
CERTAIN_FROM = 60.0
"""Multiple of the timeout after which a hang is certain, even if most ranks stall or the rank has no peers."""
MIN_CPU_SECONDS = 0.05
"""CPU time that counts as a sign of life. Timer threads use less than this in minutes."""
MAX_USUAL_STEPS = 20.0
"""Lower bound on the activity timeouts, as a multiple of the typical step time."""
EARLY_STEPS = 8.0
"""The early timeout, for a rank that makes no progress at all, as a multiple of the typical step time."""
PAUSE_MARGIN = 4.0
"""The early timeout is also at least this multiple of the longest pause that the rank has recovered from."""
EARLY_ACTIVITIES = frozenset({Activity.FETCH, Activity.COMPUTE, Activity.APPLY})
"""The activities that belong to every step, so that the step time predicts their duration."""
STARVED_CORES = 0.5
"""A rank with a runnable thread that gets less CPU time than this is waiting for a core."""
MIN_MOVED_BYTES = 1 << 20
"""I/O and changes of resident memory that count as progress. Reports, log lines and timers stay below this."""
DEADLOCK_SHARE = 10.0
"""The deadlock timeout, for a rank that shows no sign of work, as a multiple of `limits.step`."""
WORK_WINDOW_SECONDS = 30.0
WORK_CPU_SECONDS = 0.6
WORK_BYTES = 256 << 10
"""The CPU time or the data that counts as work within one window. Threads that only poll stay below both."""
IDLE_SHARES = {
    Activity.FETCH: 0.5,
    Activity.COMPUTE: 1 / 6,
    Activity.APPLY: 1 / 6,
    Activity.COMPILE: 2.0,
    Activity.EVALUATE: 2.0,
    Activity.SAVE: 10.0,
}
"""Timeouts without CPU use, as multiples of `limits.step`. A dataset may wait for a server."""
BUSY_SHARES = {
    Activity.FETCH: 1.0,
    Activity.COMPUTE: 1.0,
    Activity.APPLY: 1.0,
    Activity.COMPILE: 60.0,
    Activity.EVALUATE: 60.0,
    Activity.SAVE: 10.0,
}
"""Timeouts with CPU use. An infinite loop resembles a long computation, and a save waits for its thread."""
WAITING_SHARE = 1 / 6
"""Multiple of `limits.step` after which waiting counts as evidence against the peers."""
BLAMELESS_ACTIVITIES = frozenset({Activity.IDLE, Activity.SEND, Activity.GATHER})
"""No timeout blames a rank in these activities. Each wait for its own device in them counts as COMPUTE instead."""
MAIN_THREAD_FRAMES = re.compile(r'"MainThread"\n((?: +\S.*\n?)+)')
"""The main thread's frames in py-spy's output, innermost first."""
WAITING_FRAME = re.compile(r" +\S+ \((?:.*/)?mindspore/(?!.*api\.py:)")
"""A frame in which MindSpore may wait for its other threads. A graph, which `api.py` runs, computes in the caller."""


@dataclass(frozen=True, slots=True)
class ProcessCounters:
    """The kernel's counters that show progress within a fetch, a pass or an update."""

    io_bytes: int = 0
    """The bytes that the process tree has read and written so far."""
    resident_bytes: int = 0
    waits: int = 0
    """The number of times that the training thread has blocked. It is constant in a deadlock."""
    main_cpu: float = 0.0
    """The CPU seconds of the training thread alone."""


@dataclass(frozen=True, slots=True)
class ProcessSample:
    """One sample of a rank's process."""

    at: float
    state: str
    """The process's state, as /proc names it."""
    cpu: float
    """The CPU seconds of its process tree so far."""
    phase: Activity
    step: int
    is_compiling: bool = False
    """Whether the accelerator's operator compiler has worked since the previous sample."""
    device_wait: int = 0
    """The sequence number of a device wait or a generated token that counts as an activity of its own, or 0."""
    progress: int | None = None
    """The rank's progress counter. None disables the early timeout."""
    thread_states: frozenset[str] = frozenset()
    """The states of all threads in the process tree. Read only during a long pause."""
    counters: ProcessCounters = ProcessCounters()
    is_sleeping: bool = False
    """Whether the training thread is in a sleep call, which ends by itself. Read only while it loads data."""
    page_counters: tuple[int, int] = (0, 0)
    """The progress counter and the sequence number of the device wait, in any activity and kind of job."""
    is_unreported: bool = False
    """Whether a script runs code that publishes no activity, so that only a lack of work can show a hang."""


@dataclass(frozen=True, slots=True)
class Pauses:
    """The times for which a rank has made no progress, in seconds."""

    current: float = 0.0
    longest: Mapping[Activity, float] = field(default_factory=dict)
    """The longest pause that has ended, by activity."""
    counters: ProcessCounters = ProcessCounters()
    """Their values at the start of the current pause."""


@dataclass(frozen=True, slots=True)
class Inactivity:
    """The time for which a rank has shown no sign of work."""

    since: float
    window: ProcessSample
    """The first sample of the current window."""
    is_starved: bool = True
    """Whether the rank has been runnable throughout the window."""
    longest: Mapping[Activity, float] = field(default_factory=dict)
    """The longest inactivity that has ended, in seconds, by activity."""


@dataclass(frozen=True, slots=True)
class SampleHistory:
    """A summary of a rank's samples."""

    last: ProcessSample
    """The latest sample."""
    entered: float
    """The start time of the current activity."""
    last_active: ProcessSample
    """The latest sample with a sign of life."""
    stopped: float | None
    """The time at which a signal stopped the process, or None if it is running."""
    compiled: float
    """The time of the latest operator compilation in the current activity, or else `entered`."""
    pauses: Pauses
    inactivity: Inactivity


@dataclass(frozen=True, slots=True)
class BusyWait:
    """The time for which a script has waited in one MindSpore call, with CPU use but without work."""

    since: float
    window: ProcessSample
    """The first sample of the current window."""
    frames: str = ""
    """The training thread's stack, or empty if it does not wait."""


def update_busy_wait(before: BusyWait | None, history: SampleHistory, read_stack: Callable[[], str]) -> BusyWait:
    """Extend the wait by a window in which only the training thread has run, and after which its stack is the same."""
    sample = history.last
    if before is None or history.compiled > before.window.at or sample.page_counters != before.window.page_counters:
        return BusyWait(sample.at, sample)
    window = before.window
    if sample.at - window.at < WORK_WINDOW_SECONDS:
        return before
    main_cpu = sample.counters.main_cpu - window.counters.main_cpu
    has_grown = sample.counters.resident_bytes - window.counters.resident_bytes >= WORK_BYTES
    has_worked = has_grown or _has_worked(window, replace(sample, cpu=sample.cpu - main_cpu))
    if has_worked or main_cpu < WORK_CPU_SECONDS or "D" in sample.thread_states:
        return BusyWait(sample.at, sample)
    found = MAIN_THREAD_FRAMES.search(read_stack())
    if found is None or not WAITING_FRAME.match(frames := found[1].rstrip()):
        return BusyWait(sample.at, sample)
    return BusyWait(before.since if before.frames in ("", frames) else sample.at, sample, frames)


def check_busy_wait(wait: BusyWait, stuck: Stuck | None, usual: float, patience: float) -> Stuck | None:
    """Return `stuck` with the evidence of a busy wait. The rank stays 'busy', since it may wait for one that works."""
    sample = wait.window
    seconds = sample.at - wait.since
    limit = max(IDLE_SHARES[Activity.EVALUATE] * patience, MAX_USUAL_STEPS * usual, 2 * WORK_WINDOW_SECONDS)
    if seconds < limit or (stuck is not None and stuck.how != "busy"):
        return stuck
    is_deadlocked = seconds >= DEADLOCK_SHARE * patience
    phase = SCRIPT_PHASE if sample.is_unreported else sample.phase.name.lower()
    stuck = stuck or Stuck("busy", phase, sample.step, seconds, is_early=not is_deadlocked)
    return msgspec.structs.replace(stuck, is_deadlocked=is_deadlocked)


def add_sample(before: SampleHistory | None, sample: ProcessSample) -> SampleHistory:
    """Update the summary with a new sample."""
    stopped = sample.at if sample.state == "T" else None
    if before is None or sample.at - before.last.at > MAX_SAMPLE_GAP_SECONDS:
        pauses = Pauses(0.0, {} if before is None else before.pauses.longest, sample.counters)
        inactivity = Inactivity(sample.at, sample, longest={} if before is None else before.inactivity.longest)
        return SampleHistory(sample, sample.at, sample, stopped, sample.at, pauses, inactivity)
    if stopped is not None and before.stopped is not None:
        stopped = before.stopped
    last = before.last
    has_moved = (sample.phase, sample.step, sample.device_wait) != (last.phase, last.step, last.device_wait)
    has_moved |= sample.page_counters[0] != last.page_counters[0]  # samples miss a short fetch between two passes
    # State R: it runs, or waits for a core. State D: it waits for a disk, which is not its fault.
    is_alive = has_moved or sample.state in "RD" or sample.cpu - before.last_active.cpu >= MIN_CPU_SECONDS
    is_alive |= _has_worked(before.inactivity.window, sample)  # a slow download uses almost no CPU time
    entered = sample.at if has_moved or sample.state == "D" else before.entered
    compiled = sample.at if sample.is_compiling else max(entered, before.compiled)
    pauses = _update_pauses(before.pauses, last, sample, has_restarted=compiled > before.compiled)
    inactivity = _update_inactivity(before.inactivity, last, sample, has_moved=has_moved)
    last_active = sample if is_alive else before.last_active
    return SampleHistory(sample, entered, last_active, stopped, compiled, pauses, inactivity)


def _update_inactivity(
    before: Inactivity, last: ProcessSample, sample: ProcessSample, *, has_moved: bool
) -> Inactivity:
    """End the inactivity if the rank works, or waits for a disk or a core. Otherwise extend it."""
    is_window_over = sample.at - before.window.at >= WORK_WINDOW_SECONDS
    is_starved = before.is_starved and sample.state == "R"
    has_advanced = has_moved or sample.page_counters != last.page_counters or sample.is_compiling
    waits_for_node = "D" in {sample.state, *sample.thread_states} or (is_starved and is_window_over)
    if has_advanced or waits_for_node or _has_worked(before.window, sample):
        longest = max(last.at - before.since, before.longest.get(last.phase, 0.0))
        return Inactivity(sample.at, sample, longest={**before.longest, last.phase: longest})
    return replace(before, window=sample, is_starved=True) if is_window_over else replace(before, is_starved=is_starved)


def _has_worked(before: ProcessSample, now: ProcessSample) -> bool:
    """Return whether the process tree has computed, done I/O or received data into its memory."""
    cpu_seconds = now.cpu - before.cpu
    moved_bytes = now.counters.io_bytes - before.counters.io_bytes
    if cpu_seconds > 0:  # the kernel also enlarges a blocked process, when it merges pages into huge pages
        moved_bytes += max(0, now.counters.resident_bytes - before.counters.resident_bytes)
    return cpu_seconds >= WORK_CPU_SECONDS or moved_bytes >= WORK_BYTES


def _update_pauses(pauses: Pauses, last: ProcessSample, sample: ProcessSample, *, has_restarted: bool) -> Pauses:
    """End the current pause if the rank has made progress. Otherwise extend it, unless the rank waits for its node."""
    has_advanced = sample.progress is None or sample.progress != last.progress
    if has_restarted or has_advanced or _has_moved_data(pauses.counters, sample.counters) or _polls(last, sample):
        longest = max(pauses.current, pauses.longest.get(last.phase, 0.0))
        return Pauses(0.0, {**pauses.longest, last.phase: longest}, sample.counters)
    seconds = sample.at - last.at
    waits_for_core = "R" in sample.thread_states and sample.cpu - last.cpu < STARVED_CORES * seconds
    # In other activities, a thread in state D may write a checkpoint, or be blocked in the driver of a hung device.
    waits_for_disk = "D" in sample.thread_states and sample.phase is Activity.FETCH
    return pauses if waits_for_core or waits_for_disk else replace(pauses, current=pauses.current + seconds)


def _has_moved_data(before: ProcessCounters, now: ProcessCounters) -> bool:
    """Return whether the rank has done I/O or changed its memory, as a download, a parser or a compiler does."""
    return abs(now.io_bytes - before.io_bytes) + abs(now.resident_bytes - before.resident_bytes) >= MIN_MOVED_BYTES


def _polls(last: ProcessSample, sample: ProcessSample) -> bool:
    """Return whether a dataset polls, retries or receives slowly. A pass also polls, but for a device that may hang."""
    # A thread in an infinite loop blocks too, whenever another thread takes the GIL.
    is_waiting = sample.state == "S" and sample.cpu - last.cpu < STARVED_CORES * (sample.at - last.at)
    has_woken = is_waiting and sample.counters.waits != last.counters.waits
    return sample.phase is Activity.FETCH and (has_woken or sample.is_sleeping)


def detect_hang(history: SampleHistory, usual: float, patience: float) -> Stuck | None:
    """Return the suspected hang, or None.

    `usual` is the typical step time in seconds, or 0 if unknown. `patience` is the spec's `limits.step`.
    """
    if history.last.is_unreported and history.stopped is None:
        return _check_unreported_activity(history, usual, patience)
    stuck = _check_activity_timeouts(history, usual, patience)
    if not _is_deadlocked(history, usual, patience):
        return stuck or _check_early_timeout(history, usual, patience) or _check_inactivity(history, usual, patience)
    sample = history.last
    how = "waiting" if sample.phase in BLAMELESS_ACTIVITIES else "idle"
    stuck = stuck or Stuck(how, sample.phase.name.lower(), sample.step, sample.at - history.inactivity.since)
    return msgspec.structs.replace(stuck, how=how, is_deadlocked=True)


def _check_unreported_activity(history: SampleHistory, usual: float, patience: float) -> Stuck | None:
    """Return evidence of a stall or a deadlock in a script's own code, which may work for any length of time."""
    stuck = _check_inactivity(history, usual, patience)
    if stuck is None:
        return None
    is_deadlocked = _is_deadlocked(history, usual, patience)
    return msgspec.structs.replace(stuck, phase=SCRIPT_PHASE, is_early=not is_deadlocked, is_deadlocked=is_deadlocked)


def _check_inactivity(history: SampleHistory, usual: float, patience: float) -> Stuck | None:
    """Return evidence of a stall in a long activity, whose idle timeout a polling thread or process keeps restarting.

    It shows the job as stalled, and blames no rank.
    """
    sample = history.last
    if sample.phase not in (Activity.COMPILE, Activity.EVALUATE):
        return None
    seconds = sample.at - history.inactivity.since
    # Light work shows only over a whole window.
    limit = max(IDLE_SHARES[sample.phase] * patience, MAX_USUAL_STEPS * usual, WORK_WINDOW_SECONDS)
    return Stuck("idle", sample.phase.name.lower(), sample.step, seconds, is_early=True) if seconds >= limit else None


def _is_deadlocked(history: SampleHistory, usual: float, patience: float) -> bool:
    """Return whether the deadlock timeout has expired. A save without a sign of work waits for the storage."""
    phase = history.last.phase
    if history.stopped is not None or phase in (Activity.IDLE, Activity.SAVE):
        return False
    longest = history.inactivity.longest.get(phase, 0.0)
    limit = max(DEADLOCK_SHARE * patience, MAX_USUAL_STEPS * usual, PAUSE_MARGIN * longest)
    return history.last.at - history.inactivity.since >= limit


def _check_early_timeout(history: SampleHistory, usual: float, patience: float) -> Stuck | None:
    """Return evidence that counts only if all other ranks confirm it (service/control/health/hang.py)."""
    sample = history.last
    if sample.progress is None:
        return None
    limit = max(patience, EARLY_STEPS * usual)
    if sample.phase in (Activity.SEND, Activity.GATHER):
        how = "waiting"
        seconds = sample.at - history.entered
        limit -= usual  # the wait began only after this rank's own work in the step
    elif sample.phase in EARLY_ACTIVITIES:
        how = _classify_stall(history, patience)
        seconds = history.pauses.current
        limit = max(limit, PAUSE_MARGIN * history.pauses.longest.get(sample.phase, 0.0))
    else:
        return None
    return Stuck(how, sample.phase.name.lower(), sample.step, seconds, is_early=True) if seconds >= limit else None


def _classify_stall(history: SampleHistory, patience: float) -> str:
    """Return 'idle' or 'busy'. A hang that recurs must get the same name from every timeout."""
    is_idle = history.last.at - history.last_active.at >= IDLE_SHARES[history.last.phase] * patience
    return "idle" if is_idle else "busy"


def _check_activity_timeouts(history: SampleHistory, usual: float, patience: float) -> Stuck | None:
    now = history.last.at
    phase = history.last.phase
    step = history.last.step

    def check_timeout(how: str, begin: float, limit: float) -> Stuck | None:
        seconds = now - begin
        is_certain = seconds >= CERTAIN_FROM * limit
        return Stuck(how, phase.name.lower(), step, seconds, is_certain) if seconds >= limit else None

    if history.stopped is not None:
        return check_timeout("stopped", history.stopped, STOPPED_SECONDS)
    # Until the step time is known, every activity gets the timeout of a compilation.
    min_timeout = MAX_USUAL_STEPS * usual if usual else IDLE_SHARES[Activity.COMPILE] * patience
    if phase in (Activity.SEND, Activity.GATHER):
        return check_timeout("waiting", history.entered, max(WAITING_SHARE * patience, min_timeout))
    if phase not in IDLE_SHARES:
        return None
    how = _classify_stall(history, patience)
    # Operator compilation restarts the activity's timeout, until the timeout of a compilation has passed.
    return (
        check_timeout("idle", history.last_active.at, max(IDLE_SHARES[phase] * patience, min_timeout))
        or check_timeout(how, history.compiled, max(BUSY_SHARES[phase] * patience, min_timeout))
        or check_timeout(how, history.entered, max(BUSY_SHARES[Activity.COMPILE] * patience, min_timeout))
    )


class StartupClock:
    """Records when a starting rank last made progress, for the startup deadline. Times are monotonic seconds."""

    def __init__(self, launched_at: float, step_timeout: float) -> None:
        self._launched_at = launched_at
        self._reported_at = launched_at
        self._compile_timeout = BUSY_SHARES[Activity.COMPILE] * step_timeout
        self._report = RankReport()
        self._cpu_seconds = 0.0
        self.progress_seconds = 0.0
        """The seconds from the rank's launch to its latest startup progress."""

    def observe_report(self, report: RankReport, now: float) -> None:
        """Count a change of the reported progress. The first report shows that installation and imports are done."""
        if (report.pid, report.progress) != (self._report.pid, self._report.progress):
            self._reported_at = now
            self.progress_seconds = now - self._launched_at
        self._report = report

    def observe_cpu(self, cpu_seconds: float, now: float, *, compiles_operators: bool = False) -> None:
        """Count CPU use as progress while a compiler runs, since one graph can take minutes without any report.

        Waiting for the job's data counts too: another attempt would wait as well, and would use up a retry.
        """
        if names_data(self._report.trouble):
            self.progress_seconds = now - self._launched_at
        progress = self._report.progress
        compiles_graph = progress is not None and progress.phase == "compiling"
        is_compiling = compiles_operators or compiles_graph
        is_busy = cpu_seconds - self._cpu_seconds >= MIN_CPU_SECONDS
        if is_busy and is_compiling and now - self._reported_at < self._compile_timeout:
            self._cpu_seconds = cpu_seconds
            self.progress_seconds = now - self._launched_at
