"""A host's hang detection rules."""

import itertools
import os
import subprocess
import sys
import time
from collections.abc import Iterable
from types import SimpleNamespace

import pytest

from tests.support.eventually import eventually
from workers.common.jobfolder.command import TOKENIZE_SCRIPT
from workers.common.wire.activity import Activity, ActivityPage
from workers.common.wire.reports import RankReport, Stuck
from workers.host import hang_evidence
from workers.host.hang_rules import ProcessCounters, ProcessSample, SampleHistory, add_sample, detect_hang
from workers.host.output import Output

PATIENCE = 60.0
USUAL = 0.05


def after(
    seconds: float, phase: Activity, *, state: str = "S", cpu: float = 0.0, usual: float = USUAL, every: float = 0.5
) -> Stuck | None:
    """Return the hang evidence for a rank after some time in an activity, at a CPU utilization of `cpu`."""
    return judged(
        [ProcessSample(at * every, state, at * every * cpu, phase, 7) for at in range(int(seconds / every) + 1)], usual
    )


def judged(looks: Iterable[ProcessSample], usual: float = USUAL) -> Stuck | None:
    standing: SampleHistory | None = None
    for look in looks:
        standing = add_sample(standing, look)
    assert standing is not None
    return detect_hang(standing, usual, PATIENCE)


@pytest.mark.parametrize("phase", list(Activity))
def test_stopped_rank_is_detected_after_a_second_in_any_activity(phase: Activity) -> None:
    assert after(0.5, phase, state="T") is None
    found = after(1.0, phase, state="T")
    assert found is not None
    assert (found.how, found.step) == ("stopped", 7)


@pytest.mark.parametrize(
    ("phase", "cpu", "limit", "how"),
    [
        (Activity.COMPUTE, 0.0, 10, "idle"),
        (Activity.FETCH, 0.0, 30, "idle"),
        (Activity.EVALUATE, 0.0, 120, "idle"),
        (Activity.COMPILE, 0.0, 120, "idle"),
        (Activity.COMPUTE, 1.0, 60, "busy"),
        (Activity.EVALUATE, 1.0, 3600, "busy"),
        (Activity.SAVE, 0.0, 600, "idle"),
        (Activity.SAVE, 1.0, 600, "busy"),
        (Activity.SEND, 0.0, 10, "waiting"),
        (Activity.GATHER, 0.0, 10, "waiting"),
    ],
)
def test_each_activity_has_its_own_timeout(phase: Activity, cpu: float, limit: float, how: str) -> None:
    assert after(limit - 1, phase, cpu=cpu) is None
    found = after(limit, phase, cpu=cpu)
    assert found is not None
    assert found.how == how


def test_rank_without_a_plan_has_no_timeout() -> None:
    assert after(10_000, Activity.IDLE) is None


def test_timeouts_follow_the_typical_step_time() -> None:
    assert after(59, Activity.COMPUTE, usual=3.0) is None
    assert after(60, Activity.COMPUTE, usual=3.0) is not None
    assert after(100, Activity.COMPUTE, usual=0.0) is None


def test_an_idle_rank_is_called_idle_when_an_earlier_pass_began_the_activity() -> None:
    samples = [ProcessSample(at, "S", min(at, 5), Activity.COMPUTE, 7) for at in range(181)]
    assert judged(samples, usual=9.0).how == "idle"


def test_disk_wait_has_no_timeout() -> None:
    assert after(10_000, Activity.FETCH, state="D") is None


@pytest.mark.parametrize("state", ["D", "R"])
def test_waiting_for_disk_or_cpu_is_not_idleness(state: str) -> None:
    assert after(59, Activity.COMPUTE, state=state) is None


def test_node_wide_pause_resets_the_observation() -> None:
    before = [ProcessSample(at * 0.5, "S", 0.0, Activity.COMPUTE, 7) for at in range(4)]
    assert judged([*before, ProcessSample(500.0, "S", 0.0, Activity.COMPUTE, 7)]) is None
    assert judged([*before, ProcessSample(500.0, "T", 0.0, Activity.COMPUTE, 7)]) is None


def test_progressing_rank_is_never_suspected() -> None:
    looks = [ProcessSample(at * 0.5, "S", 0.0, Activity.COMPUTE, at // 10) for at in range(1000)]
    assert judged(looks) is None


def find_deadlock_time(phase, change=lambda at: {}, usual=USUAL, step_timeout=PATIENCE):
    """Return after how many seconds a rank counts as deadlocked, or None. `change` sets the fields of each sample."""
    history = None
    for at in range(0, 4000, 2):
        fields = {"state": "S", "cpu": 0.0, "phase": phase, "step": 7} | change(at)
        history = add_sample(history, ProcessSample(at, **fields))
        if (found := detect_hang(history, usual, step_timeout)) is not None and found.is_deadlocked:
            assert found.how == ("waiting" if phase is Activity.SEND else "idle")
            return at
    return None


@pytest.mark.parametrize("phase", [Activity.FETCH, Activity.COMPUTE, Activity.EVALUATE, Activity.SEND])
def test_a_rank_without_a_sign_of_work_is_deadlocked_after_ten_minutes(phase):
    assert find_deadlock_time(phase) == 600


@pytest.mark.parametrize(
    "change",
    [
        lambda at: {"cpu": at / 100, "state": "S" if at % 20 else "R", "counters": ProcessCounters(1000 * at, 0, at)},
        lambda at: {"counters": ProcessCounters(resident_bytes=at // 100 << 21)},
    ],
    ids=["threads that poll", "huge pages"],
)
def test_background_activity_does_not_hide_a_deadlock(change):
    assert find_deadlock_time(Activity.EVALUATE, change) == 600


def test_a_blocked_callback_is_a_stall_although_a_child_process_polls():
    samples = [ProcessSample(at, "S" if at % 10 else "R", at / 1000, Activity.EVALUATE, 7) for at in range(121)]
    assert judged(samples[:-1]) is None
    assert judged(samples).is_early


WORK = {
    "CPU time": lambda at: {"cpu": at / 20},
    "bursts of CPU time": lambda at: {"cpu": at // 500},
    "I/O": lambda at: {"counters": ProcessCounters(20_000 * at)},
    "a download into memory": lambda at: {"cpu": at / 1000, "counters": ProcessCounters(0, 20_000 * at)},
    "passes": lambda at: {"page_counters": (at // 500, 0)},
    "waits for the device": lambda at: {"page_counters": (0, at // 500)},
    "operator compilation": lambda at: {"is_compiling": True},
    "a thread that waits for a disk": lambda at: {"thread_states": frozenset("SD")},
    "a wait for a core": lambda at: {"state": "R"},
    "a save": lambda at: {"phase": Activity.SAVE},
    "a wait for the storage": lambda at: {"phase": Activity.IDLE},
    "SIGSTOP": lambda at: {"state": "T"},
}


@pytest.mark.parametrize("name", WORK)
def test_work_and_waits_for_the_node_are_no_deadlock(name):
    assert find_deadlock_time(Activity.EVALUATE, WORK[name]) is None


def test_the_deadlock_timeout_follows_the_spec_the_step_time_and_earlier_pauses():
    assert find_deadlock_time(Activity.FETCH, step_timeout=300) == 3000
    assert find_deadlock_time(Activity.FETCH, usual=100) == 2000
    assert find_deadlock_time(Activity.FETCH, lambda at: {"step": int(at > 400)}) == 402 + 4 * 400


@pytest.fixture
def page(tmp_path):
    return ActivityPage(tmp_path / "phase")


@pytest.fixture
def watch(tmp_path, monkeypatch, request):
    """A function that samples a rank without CPU use once per simulated second, and returns the last diagnosis."""
    clock = itertools.count()
    monkeypatch.setattr(hang_evidence, "time", SimpleNamespace(**vars(time) | {"monotonic": lambda: next(clock)}))
    monkeypatch.setattr(hang_evidence, "_stack", lambda pid: "")
    process = SimpleNamespace(folder=tmp_path, pid=os.getpid(), output=Output(tmp_path / "none"))
    script = {"script": ("train.py",), "tokenization": TOKENIZE_SCRIPT}.get(getattr(request, "param", ""), ())
    watcher = hang_evidence.HangWatcher(process, PATIENCE, script)

    def sample(seconds, step_seconds=USUAL, pids=(), step=0):
        report = RankReport("training", step_seconds=step_seconds, applied=step)
        tree = hang_evidence.ProcessTree("S", 0, frozenset(), pids)
        *_, stuck = (watcher.sample(report, tree, is_compiling=False) for _ in range(seconds))
        sample.latest = stuck
        return stuck and (stuck.how, stuck.phase)

    return sample


@pytest.mark.parametrize(
    ("phase", "otherwise"),
    [(Activity.SEND, ("waiting", "send")), (Activity.GATHER, ("waiting", "gather")), (Activity.IDLE, None)],
)
def test_a_hung_device_is_blamed_in_a_collective_and_between_steps(page, watch, phase, otherwise):
    page.enter(phase, 7)
    with page.awaiting_device():
        assert watch(10) is None
        with page.awaiting_device():  # a checkpoint's thread
            pass
        assert watch(1) == ("idle", "compute")
    assert watch(11) == otherwise


@pytest.mark.parametrize(("phase", "expected"), [(Activity.IDLE, None), (Activity.COMPUTE, ("idle", "compute"))])
def test_short_device_waits_do_not_add_up_and_do_not_hide_a_stalled_activity(page, watch, phase, expected):
    page.enter(phase, 7)
    for _ in range(20):
        with page.awaiting_device():
            found = watch(5)
    assert found == expected


def test_a_device_wait_keeps_the_timeout_of_a_compilation(page, watch):
    page.enter(Activity.COMPILE, 7)
    with page.awaiting_device():
        assert watch(120) is None
        assert watch(1) == ("idle", "compile")


@pytest.mark.parametrize(("step_seconds", "limit"), [(0, 120), (USUAL, 10)])
def test_a_long_rollout_is_no_hang_but_a_stalled_token_is(page, watch, step_seconds, limit):
    page.enter(Activity.IDLE, 7)
    with page.within(Activity.ROLLOUT):
        for _ in range(4000 // limit):  # longer than any activity's timeout
            page.advance()  # a token, or a poll while a reward function runs
            assert watch(limit, step_seconds) is None
        assert watch(1, step_seconds) == ("idle", "compute")


@pytest.mark.parametrize("watch", ["script"], indirect=True)
def test_an_idle_script_that_publishes_no_activity_stalls_and_then_deadlocks(page, watch):
    assert watch(120) is None
    assert watch(480) == ("idle", "script")
    assert (watch.latest.is_early, watch.latest.is_deadlocked) == (True, False)
    watch(1)
    assert (watch.latest.is_early, watch.latest.is_deadlocked) == (False, True)


@pytest.mark.parametrize("watch", ["program", "tokenization"], indirect=True)
def test_other_ranks_have_no_timeout_between_steps(page, watch):
    assert watch(700) is None


def test_a_script_that_publishes_no_activity_may_compute_for_any_time():
    assert judged(ProcessSample(at, "R", at, Activity.EVALUATE, 0, is_unreported=True) for at in range(4000)) is None


ASNUMPY = "Tensor.asnumpy (mindspore/common/tensor.py:1090)"


@pytest.mark.parametrize("phase", [Activity.IDLE, Activity.COMPILE, Activity.COMPUTE, Activity.SAVE])
@pytest.mark.parametrize(
    ("frame", "change", "is_deadlock"),
    [
        (ASNUMPY, "", True),
        (ASNUMPY, "line", False),
        (ASNUMPY, "threads", False),
        (ASNUMPY, "memory", False),
        (ASNUMPY, "step", False),
        ("score (train.py:3)", "", False),
        ("_CellGraphExecutor._exec_pip (mindspore/graph/api.py:2432)", "", False),
    ],
)
def test_a_script_that_spins_in_one_call_is_deadlocked(page, tmp_path, monkeypatch, phase, frame, change, is_deadlock):
    at = 0

    def vary(name, rate=1):
        return at * rate if change == name else 0

    stack = 'Thread 1 (active): "MainThread"\n    {}\n    <module> (train.py:{})\nThread 2 (idle)\n    run (a.py:{})'
    monkeypatch.setattr(hang_evidence, "time", SimpleNamespace(monotonic=lambda: at))
    monkeypatch.setattr(hang_evidence, "_stack", lambda pid: stack.format(frame, vary("line"), at))
    monkeypatch.setattr(hang_evidence, "_read_thread_states", lambda pids: frozenset("RS"))
    monkeypatch.setattr(
        hang_evidence, "read_process_counters", lambda pids: ProcessCounters(0, vary("memory", 20_000), 0, at)
    )
    process = SimpleNamespace(folder=tmp_path, pid=0, output=Output(tmp_path / "none"))
    watcher = hang_evidence.HangWatcher(process, PATIENCE, ("train.py",))
    found = {}
    for at in range(0, 601, 3):
        if at == 0 or change == "step":
            page.enter(phase, at)
        tree = hang_evidence.ProcessTree("R", at + vary("threads", 0.1), frozenset(), (0,))
        found[at] = watcher.sample(RankReport("training", step_seconds=USUAL), tree, is_compiling=False)
    assert [at for at, stuck in found.items() if stuck and stuck.is_deadlocked] == ([600] if is_deadlock else [])
    if is_deadlock:
        assert (found[120].how, found[600].how, found[600].is_early) == ("busy", "busy", False)


def test_light_work_is_no_stall_with_a_short_step_timeout():
    history = None
    for at in range(100):
        history = add_sample(history, ProcessSample(at, "S", at / 20, Activity.EVALUATE, 0))
        assert detect_hang(history, 0, 3) is None


@pytest.mark.parametrize("watch", ["script"], indirect=True)
@pytest.mark.parametrize("phase", [Activity.IDLE, Activity.EVALUATE], ids=["alone", "after Model.train"])
def test_the_steps_of_a_custom_loop_are_progress(page, watch, phase):
    page.enter(phase, 7)
    assert not any(watch(100, step=step) for step in range(7, 10))


def test_a_slow_download_is_not_idle():
    samples = (ProcessSample(at, "S", 0, Activity.COMPUTE, 7, counters=ProcessCounters(at << 16)) for at in range(100))
    assert judged(samples).how == "busy"


@pytest.mark.parametrize("phase", [Activity.COMPUTE, Activity.EVALUATE, Activity.SEND])
def test_passes_that_complete_between_two_samples_are_progress(page, watch, phase):
    page.enter(phase, 0)
    for _ in range(40):  # a long first step, or a long evaluation
        page.advance()
        assert watch(100, step_seconds=0) is None


def test_each_pass_restarts_the_early_timeout(page, watch):
    for _ in range(2):
        page.enter(Activity.COMPUTE, 7)
        assert watch(18, step_seconds=9) is None
    page.enter(Activity.COMPUTE, 7)
    assert watch(72, step_seconds=9) is None
    assert watch(1, step_seconds=9) == ("idle", "compute")


@pytest.mark.parametrize(("watch", "step_seconds"), [("script", 9), ("program", 0)], indirect=["watch"])
def test_a_script_and_a_new_generation_have_no_early_timeout(page, watch, step_seconds):
    page.enter(Activity.COMPUTE, 7)
    watch(1, step_seconds=9)
    assert watch(179, step_seconds) is None
    assert watch(1, step_seconds) == ("idle", "compute")


def test_a_runnable_thread_without_cpu_time_suspends_the_early_timeout(page, watch):
    page.enter(Activity.COMPUTE, 7)
    assert watch(100, step_seconds=9, pids=(os.getpid(),)) is None  # this thread runs while it reads the states


RUN_LINES = """
import os, sys, threading, time
data = b"x" * (2 << 20)
print(flush=True)
for line in sys.stdin:
    exec(line)
"""


@pytest.fixture
def child():
    """A process that executes lines. Its function `run` returns once the line has printed and the process blocks."""
    command = [sys.executable, "-SI", "-c", RUN_LINES]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) as process:

        def run(line=""):
            process.stdin.write(line and f"{line}\n")
            assert process.stdout.readline()
            eventually(lambda: hang_evidence.sample_process(process.pid).state == "S")

        run()
        yield SimpleNamespace(pids=(process.pid,), run=run)
        process.kill()


@pytest.mark.parametrize(
    ("phase", "line", "is_progress"),
    [
        (Activity.COMPUTE, "open(os.devnull, 'wb').write(data)", True),
        (Activity.COMPUTE, "more = data * 4", True),
        (Activity.COMPUTE, "time.sleep(0.001)", False),
        (Activity.FETCH, "time.sleep(0.001)", True),
    ],
    ids=["I/O", "memory", "a pass that polls", "a dataset that polls"],
)
def test_progress_of_a_real_process_restarts_the_early_timeout(page, watch, child, phase, line, is_progress):
    page.enter(phase, 7)
    assert watch(40, 9, child.pids) is None
    child.run(f"{line}; print(flush=True)")
    assert (watch(40, 9, child.pids) is None) == is_progress


@pytest.mark.parametrize("watch", ["script", "program"], indirect=True)
def test_the_io_of_a_real_process_restarts_the_deadlock_timeout(page, watch, child):
    page.enter(Activity.COMPILE, 7)
    watch(500, pids=child.pids)
    child.run("open(os.devnull, 'wb').write(data); print(flush=True)")
    watch(500, pids=child.pids)
    assert not watch.latest.is_deadlocked
    watch(1500, pids=child.pids)
    assert watch.latest.is_deadlocked


@pytest.mark.parametrize(
    ("phase", "call", "steps"),
    [
        (Activity.FETCH, "time.sleep(150)", 20),
        (Activity.FETCH, "from time import sleep; sleep(3600)", 20),
        (Activity.COMPUTE, "time.sleep(150)", 8),
        (Activity.FETCH, "threading.Event().wait()", 8),
    ],
    ids=["a sleep", "a long sleep", "a sleep in a pass", "a deadlock"],
)
def test_only_a_sleeping_dataset_is_exempt_from_the_early_timeout(page, watch, child, phase, call, steps):
    child.run(f"print(flush=True); {call}")
    page.enter(phase, 7)
    assert watch(9 * steps, 9, child.pids) is None
    assert watch(8, 9, child.pids) == ("idle", phase.name.lower())
