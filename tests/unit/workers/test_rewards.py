"""Reward functions in their child process: TRL's convention, users' mistakes, failures and the built-in rewards."""

import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from dataclasses import replace

import psutil
import pytest

from tests.eventually import eventually
from workers.common.errors import ProgramError, StepAborted
from workers.common.messages.reason import Reason, kind_of
from workers.common.rewards import RewardRequest, RewardSource, Scores
from workers.rollouts.rewards import process
from workers.rollouts.rewards.process import RewardProcess, find_broken_functions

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


def request(*texts, columns=({}, {})):
    return RewardRequest(["p", "q"], list(columns), list(texts), [[each + 1] for each in range(len(texts))], 3, 10)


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
        scores = score(rewards, "a", "b", text, "d")
        assert scores.rewards == [[1, 2], [1, 2], [len(text), None], [1, 1]]  # the good group stays whole
        assert (scores.failures, scores.failed_function, find_code(scores)) == (1, 1, code)
        assert "hunter2" not in repr(scores)
    assert capfd.readouterr().err.count("ValueError: hunter2") == 1
    scores = score(rewards, "a", "nan", "c", "d")
    assert (scores.rewards[:2], scores.failures, find_code(scores)) == ([[1, 4], [3, None]], 1, "reward_not_finite")


def test_hangs_cost_a_bounded_number_of_timeouts(start, tmp_path, monkeypatch):
    now = [0.0]
    monkeypatch.setattr(process, "time", type("Clock", (), {"monotonic": lambda: now[0]}))
    hung = []

    def poll():
        if pids := read_pids(tmp_path):
            (tmp_path / "pids").unlink()
            hung.append(pids)
            now[0] += 61

    rewards = start("obeys", "length")
    scores = rewards.score(request("a", "hang", "c", "d"), poll)
    assert (scores.rewards, find_code(scores)) == ([[1, 1], [None, 4], [2, 1], [2, 1]], "reward_timed_out")
    assert len(hung) == 3
    scores = rewards.score(request(*["hang"] * 16), poll)
    assert (scores.rewards, scores.failures, len(hung)) == ([[None, 4]] * 16, 16, 3 + process.MAX_TIMEOUTS)
    eventually(lambda: all(has_ended(pid) for pids in hung for pid in pids))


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


def test_a_function_is_broken_if_it_fails_and_gives_no_reward_in_a_step():
    failed = Scores([[None, None, 1]], 1, "why", failed_function=1)
    assert find_broken_functions([Scores([[None, None, 0]]), failed]) == {1: "why"}
    assert find_broken_functions([Scores([[None, 0, 0]]), failed]) == {}
