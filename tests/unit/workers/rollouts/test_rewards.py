"""Reward functions in their child process: TRL's convention, users' mistakes and failures."""

import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from dataclasses import replace

import psutil
import pytest

from tests.support.eventually import eventually
from workers.common.errors import ProgramError, StepAborted
from workers.common.messages.reason import Reason, kind_of
from workers.common.rewards import RewardRequest, RewardSource
from workers.rollouts.rewards import pool, process
from workers.rollouts.rewards.process import RewardProcess

pytestmark = pytest.mark.slow

FUNCTIONS = """
import asyncio, ctypes, functools, multiprocessing, os, random, signal, subprocess, sys, time
from pathlib import Path

import numpy as np
from workers import double  # a sibling, with the name of one of Muster's packages

def length(completions, scale=1, **kwargs):
    return [scale * len(each) for each in completions]

def inspects(prompts, completions, completion_ids, level, trainer_state, log_metric, log_extra):
    print("muster-reply {}", end="")
    assert not sys.stdin.read() and "mindspore" not in sys.modules
    assert os.path.exists("workers.py")
    assert (trainer_state.global_step, trainer_state.max_steps) == (3, 10)
    assert prompts[1:3] == ["p", [{"role": "user", "content": "q"}]]
    assert completions[1:3] == ["bb", [{"role": "assistant", "content": "ccc"}]]
    assert completion_ids == [[1], [2], [3], [4]]
    log_extra("column", completions)
    for value in (1, np.float32(2), float("nan")):
        log_metric("two\\nlines", value)
    return level

async def waits(completions, **kwargs):
    await asyncio.sleep(0)
    return np.array([True, False, True, False])

class Pooled:
    def __call__(self, completion_ids, **kwargs):
        signal.signal(signal.SIGALRM, signal.SIG_DFL)  # only the main thread may
        signal.alarm(100)
        with multiprocessing.Pool(1) as pool:
            return map(double, pool.map(first, completion_ids))

def first(ids):
    return ids[0]

pooled = Pooled()
partial = functools.partial(length, scale=np.float16(0.5))

def draws(completions, **kwargs):
    return [random.random(), np.random.rand(), random.random(), np.random.rand()]

def obeys(completions, **kwargs):
    if "hang" in completions:
        sleeper = subprocess.Popen(["sleep", "600"])
        Path(__file__).with_name("pids").write_text(f"{os.getppid()} {os.getpid()} {sleeper.pid}.")
        ctypes.PyDLL(None).sleep(600)  # holds the GIL
    if "crash" in completions:
        os.kill(os.getpid(), signal.SIGKILL)
    if "raise" in completions:
        raise ValueError("hunter2")
    if "exit" in completions:
        sys.exit(1)
    return [{"nan": float("nan"), "text": "1"}.get(each, len(completions)) for each in completions]

def consumes(prompts, numbers, **kwargs):
    return [each["unused"].pop() + len(prompt.pop()["content"]) for prompt, each in zip(prompts, numbers)]

def skips(completions, **kwargs):
    return [1 for each in completions if each]

def positional(solution_str, ground_truth): ...
def short(**kwargs): return [1]
def scalar(**kwargs): return np.array(1.0)
def texts(completions, **kwargs): return ["1"] * len(completions)
"""


@pytest.fixture
def start(tmp_path):
    (tmp_path / "rewards.py").write_text(FUNCTIONS)
    (tmp_path / "workers.py").write_text("def double(x): return 2 * x")
    with ExitStack() as stack:

        def start(*functions, file="rewards.py", timeout=60, seed=0, **options):
            sources = [RewardSource(each, file and tmp_path / file) for each in functions]
            return stack.enter_context(closing(RewardProcess(sources, timeout, seed, **options)))

        yield start


def request(*texts, columns=({}, {}), **fields):
    token_ids = [[each + 1] for each in range(len(texts))]
    return RewardRequest(["p"] * len(columns), list(columns), list(texts), token_ids, 3, 10, **fields)


def score(rewards, *texts, **options):
    return rewards.score(request(*texts, **options), lambda: None)


def find_code(scores):
    return kind_of(Reason(scores.error, scores.error_parts))


def read_pids(folder):
    text = (folder / "pids").read_text() if (folder / "pids").exists() else ""
    return [*map(int, text[:-1].split())] if text.endswith(".") else []


def has_ended(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_functions_for_trl_run_unchanged(start, capfd):
    asked = request("a", "bb", "ccc", "dddd", columns=[{"level": 7}, {}])
    asked = replace(asked, prompts=["p", [{"role": "user", "content": "q"}]])
    rewards = start("inspects", "waits", "pooled", "partial")
    scores = rewards.score(asked, lambda: None)
    assert scores.rewards == [[7, 1, 2, 0.5], [7, 0, 4, 1], [None, 1, 6, 0.5], [None, 0, 8, 0.5]]
    assert (scores.failures, scores.error, scores.metrics) == (0, "", {"two lines": 1.5})
    assert capfd.readouterr() == (
        "",
        f"muster-reply {{}}{Reason.of('reward_extra_dropped', name='rewards.py:inspects')}\n",
    )
    rewards.score(asked, lambda: None)
    assert capfd.readouterr() == ("", "muster-reply {}")


def test_random_rewards_depend_only_on_the_seed_and_the_request(start):
    rewards = start("draws")
    other_step = rewards.score(replace(request(*"abcd"), step=4), lambda: None).rewards
    drawn = score(rewards, *"abcd").rewards
    assert drawn == score(start("draws"), *"abcd").rewards
    assert len({each for [each] in drawn + other_step + score(start("draws", seed=1), *"abcd").rewards}) == 12


@pytest.mark.parametrize(
    ("file", "function", "code"),
    [
        ("rewards.py", "absent", "reward_missing_function"),
        ("rewards.py", "positional", "reward_signature"),
        ("rewards.py", "short", "reward_result_length"),
        ("rewards.py", "scalar", "reward_result_type"),
        ("rewards.py", "texts", "reward_result_type"),
        ("absent.py", "f", "reward_import_failed"),
        ("imports.py", "f", "reward_missing_module"),
        ("exits.py", "f", "reward_crashed"),
        (None, "accuracy", "reward_unknown"),
    ],
)
def test_a_mistake_names_the_function(start, tmp_path, file, function, code):
    (tmp_path / "imports.py").write_text("import absent")
    (tmp_path / "exits.py").write_text("import os; os._exit(3)")
    with pytest.raises(ProgramError) as caught:
        score(start(function, file=file), *"abcd")
    assert kind_of(Reason.from_error(caught.value)) == code
    assert (f"{file}:{function}" if file else function) in str(caught.value)


def test_a_bad_completion_loses_only_its_own_reward(start, capfd):
    rewards = start("length", "obeys", has_secrets=True)
    codes = {"crash": "reward_crashed", "raise": "reward_raised", "exit": "reward_raised", "text": "reward_result_type"}
    for text, code in codes.items():
        scores = score(rewards, "a", "b", text, "d", is_first=False)
        assert scores.rewards == [[1, 2], [1, 2], [len(text), None], [1, 1]]  # the good group stays whole
        assert (scores.failures, scores.lost, find_code(scores)) == (1, [(2, 1)], code)
        assert "hunter2" not in repr(scores)
    assert capfd.readouterr().err.count("ValueError: hunter2") == 1
    scores = score(rewards, "a", "nan", "c", "d")
    assert (scores.rewards[:2], scores.failures, find_code(scores)) == ([[1, 4], [3, None]], 1, "reward_not_finite")


def test_nan_for_a_whole_group_means_none(start):
    scores = score(start("obeys"), "nan", "nan", "nan", "d")
    assert (scores.rewards, scores.lost) == ([[None], [None], [None], [4]], [(2, 0)])


def test_each_completion_gets_its_own_arguments(start):
    asked = replace(request(*"abc", columns=[{"numbers": {"unused": [3, 4]}}]), prompts=[[{"content": "q"}]])
    assert start("consumes", "consumes").score(asked, lambda: None).rewards == [[5, 5]] * 3
    assert len({id(each) for each in process.build_arguments(asked, range(3))["prompts"]}) == 3


def test_a_mistake_has_the_same_outcome_in_a_new_process_and_in_a_used_one(start):
    rewards = start("skips")
    for _ in range(2):
        assert score(rewards, "a", "", "c", "d", is_first=False).rewards == [[1], [None], [1], [1]]
        with pytest.raises(ProgramError):
            score(rewards, "a", "", "c", "d")


def test_a_failed_import_is_repeated_and_never_only_loses_rewards(start, tmp_path):
    code = "import os\nif os.listdir('faults'): os.rmdir('faults/' + os.listdir('faults')[0]); raise OSError\n"
    (tmp_path / "connects.py").write_text(code + "def f(**_): return [1, 2]")
    rewards = start("f", file="connects.py")
    (tmp_path / "faults/0").mkdir(parents=True)
    assert score(rewards, "a", "b", is_first=False).rewards == [[1], [2]]
    rewards.close()
    for attempt in range(process.IMPORT_ATTEMPTS):
        (tmp_path / f"faults/{attempt}").mkdir()
    with pytest.raises(ProgramError):
        score(rewards, "a", "b", is_first=False)


@pytest.mark.parametrize(
    ("statement", "initializer"),
    [
        ("from ..sizes import SIZE; from grading import VERSION; from fractions import Fraction", "VERSION = 1"),
        ("from ..sizes import SIZE", None),
        ("from grading.sizes import SIZE", ""),
        ("from sibling import SIZE", "import absent"),
    ],
)
def test_a_file_is_imported_within_its_package_if_it_needs_that(start, tmp_path, statement, initializer):
    (folder := tmp_path / "grading/tasks").mkdir(parents=True)
    for name in ("../sizes", "sibling", "fractions"):
        (folder / f"{name}.py").write_text("SIZE = 7")
    (folder / "rewards.py").write_text(f"{statement}\ndef f(**_): return [SIZE, SIZE]")
    if initializer is not None:
        (folder / "__init__.py").touch()
        (folder / "../__init__.py").write_text(initializer)
    assert score(start("f", file="grading/tasks/rewards.py"), "a", "b").rewards == [[7], [7]]


@pytest.fixture
def timeouts(monkeypatch):
    """The sizes of the calls that have had the text "loop". They time out at once, without a new process."""
    ask = pool.Child.ask
    sizes = []

    def time_out(child, call, name, *arguments):
        if "loop" in (texts := call.get("arguments", {}).get("completions", ())):
            sizes.append(len(texts))
            raise pool.CallFailed(Reason.of("reward_timed_out", name=name, seconds=60))
        return ask(child, call, name, *arguments)

    monkeypatch.setattr(pool.Child, "ask", time_out)
    return sizes


def test_a_hang_costs_only_its_own_completion_unless_all_calls_hang(start, timeouts):
    rewards = start("length")
    for hanging in ([2, 11, 20], range(0, 64, 8), [*range(24), *range(24, 64, 2)], range(64)):
        timeouts.clear()
        scores = score(rewards, *("loop" if row in hanging else "a" for row in range(64)), columns=[{}] * 8)
        assert scores.rewards == [[None if row in hanging else 1] for row in range(64)]
        assert scores.lost == [(row, 0) for row in hanging]
    assert timeouts == [64] + [8] * 8 + [1] * process.PROBED_COMPLETIONS


def test_a_timeout_ends_the_function_and_its_children(start, tmp_path, monkeypatch):
    now = [0.0]
    monkeypatch.setattr(pool, "time", type("Clock", (), {"monotonic": lambda: now[0]}))
    monkeypatch.setattr(pool, "MAX_PROCESSES", 1)
    hung = []

    def poll():
        if pids := read_pids(tmp_path):
            (tmp_path / "pids").unlink()
            hung.append(pids)
            now[0] += 61

    scores = start("obeys", "length").score(request("a", "hang", "c", "d"), poll)
    assert (scores.rewards, find_code(scores)) == ([[1, 1], [None, 4], [2, 1], [2, 1]], "reward_timed_out")
    assert len(hung) == 3
    eventually(lambda: all(has_ended(pid) for pids in hung for pid in pids))


MEETS = """
import glob, os, time
open(f"{os.getpid()}.imported", "x").close()
assert not os.path.exists("exclusive") or len(glob.glob("*.imported")) == 1

def meets(completions, **_):
    assert len(completions) == 1
    open(f"{os.getpid()}.called", "w").close()
    while len(glob.glob(completions[0])) < 2:
        time.sleep(0.01)
    return [os.getpid()]
"""


@pytest.mark.parametrize(("marker", "awaited", "processes"), [("none", "*.called", 2), ("exclusive", "*.imported", 1)])
def test_a_retry_runs_beside_a_stalled_one_if_it_can(start, tmp_path, monkeypatch, marker, awaited, processes):
    monkeypatch.setattr(pool, "STALL_FRACTION", 0)
    (tmp_path / "meets.py").write_text(MEETS)
    (tmp_path / marker).touch()
    scores = score(start("meets", file="meets.py"), awaited, awaited)
    pids = {int(pid) for [pid] in scores.rewards}
    assert len(pids) == processes
    eventually(lambda: sum(not has_ended(pid) for pid in pids) == 1)


def test_an_aborted_call_leaves_no_stale_reply(start, tmp_path):
    def poll():
        if read_pids(tmp_path):
            raise StepAborted

    rewards = start("obeys")
    with pytest.raises(StepAborted):
        rewards.score(request("hang", "b", "c", "d"), poll)
    scores = score(rewards, "a", "b")
    assert (scores.rewards, scores.failures) == ([[2], [2]], 0)


@pytest.mark.usefixtures("start")
def test_the_child_and_its_children_end_with_a_killed_rank(tmp_path):
    program = (
        "import sys, pathlib; from workers.rollouts.rewards.process import *; "
        "rewards = RewardProcess([RewardSource('obeys', pathlib.Path(sys.argv[1]))], 600, 0); "
        "rewards.score(RewardRequest(['p'], [{}], ['hang'], [[1]], 0, 1), lambda: None)"
    )
    with subprocess.Popen([sys.executable, "-c", program, tmp_path / "rewards.py"]) as rank:
        try:
            pids = eventually(lambda: read_pids(tmp_path), 60)
        finally:
            rank.send_signal(signal.SIGKILL)
    eventually(lambda: all(map(has_ended, pids)))
