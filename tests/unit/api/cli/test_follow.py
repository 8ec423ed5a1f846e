"""Terminal display of a followed job's progress and waiting reasons."""

import io
import re
import time
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any, cast

import pytest
from rich.console import Console

from api.cli.follow import follow, follow_drill, join_to_width, progress_items
from api.cli.render import format_duration, job_text
from api.client import Client, MusterError, NotReachable
from api.rest.routes.drills import holds, same_weights
from service.control.health.drill import FaultOutcome
from service.control.state.job import Phase
from tests.support.api.bench import Bench
from tests.support.api.still import JOB, client_of_a_still_job
from tests.support.builders import NOW

Json = dict[str, Any]


class Watched:
    """A fake job with one status per poll, and one event."""

    def __init__(self, *looks: Json, event: Json | None = None, output: tuple[str, ...] = ()) -> None:
        self._looks = looks
        self._lines = [{"id": number, "text": text} for number, text in enumerate(output, 1)]
        self._events = [{"id": 1, "at": "2026-12-09T15:39:36Z", "kind": "K", "text": "a [/b]"} | (event or {})]

    def watch(self, name: str, every: float) -> Iterator[Json]:
        yield from self._looks

    def job(self, name: str) -> Json:
        return self._looks[-1]

    def rows(self, name: str, part: str, after: int = 0, rank: int | None = None) -> list[Json]:
        rows = {"events": self._events, "logs": self._lines if rank == 0 else []}.get(part, [])
        return [row for row in rows if row["id"] > after][:2]


def shown(watched: Watched, width: int = 120, *, is_script: bool = False) -> str:
    console = Console(width=width, record=True, file=io.StringIO(), markup=False, emoji=False)
    follow(cast(Client, watched), "j1", console, is_script=is_script)
    return console.export_text()


def ago(seconds: float) -> str:
    return (datetime.now(UTC) - timedelta(seconds=seconds)).isoformat()


def test_a_watched_job_may_have_any_metric_names() -> None:
    text = shown(Watched(JOB | {"reason": "[/x]", "metrics": {"loss[/x]": 1.0}}))
    assert "loss[/x] 1" in text
    assert "a [/b]" in text


@pytest.mark.parametrize(("is_terminal", "interval", "steps"), [(False, 0, [1, 2]), (False, 100, []), (True, 0, [])])
def test_redirected_output_has_a_line_for_new_steps(
    monkeypatch: pytest.MonkeyPatch, is_terminal: bool, interval: float, steps: list[int]
) -> None:
    monkeypatch.setattr("api.cli.follow.PROGRESS_LINE_SECONDS", interval)
    running = JOB | {"phase": "RUNNING", "as_of": ago(0), "metrics": {"loss": 2.5}}
    watched = Watched(*(running | {"step": step} for step in (0, 1, 1, 2)), JOB)
    output = io.StringIO()
    follow(cast(Client, watched), "j1", Console(file=output, force_interactive=is_terminal, markup=False))
    assert re.findall(r"\d  RUNNING +(.*)", output.getvalue()) == [f"{step}/3  loss 2.5" for step in steps]


def test_controller_outage_is_reported_once() -> None:
    waits = JOB | {"phase": "WAITING", "reason": "submitted"}
    text = shown(Watched(waits | {"as_of": ago(1)}, waits | {"as_of": ago(20)}, waits | {"as_of": ago(25)}, JOB))
    assert text.count("no controller update since then; see `muster doctor`") == 1


def test_waiting_reason_names_the_capacity_holders() -> None:
    needs = "needs 1 × {cpu 1}"
    waits = JOB | {"phase": "WAITING", "reason": f"{needs}; held by a (a): 3 ranks", "as_of": ago(0)}
    text = shown(Watched(waits, waits, JOB, event={"kind": "WAITING", "text": needs}))
    assert [line for line in text.splitlines() if needs in line] == [
        line for line in text.splitlines() if f"{needs}; held by a (a): 3 ranks" in line
    ]
    assert text.count("held by") == 1


@pytest.mark.parametrize("is_paused", [False, True])
def test_a_resumed_job_does_not_ask_to_be_resumed(is_paused: bool) -> None:
    waits = JOB | {"phase": "WAITING", "reason": "resume it", "reason_parts": {"kind": "paused"}, "as_of": ago(0)}
    assert ("resume it" in shown(Watched(waits | {"desired_paused": is_paused}, JOB))) == is_paused


def test_failure_is_reported_once_with_the_user_frame() -> None:
    frame = '  File "{}", line {}, in f\n    {}\n'
    traceback = (
        "Traceback (most recent call last):\n"
        + frame.format("/x/workers/program.py", 9, "function()")
        + frame.format("/s/j1/code-0a1b/program.py", 50, "float(value)")
        + "ValueError: bad\n"
    )
    why = "rank 0: ValueError: bad"
    failed = JOB | {"reason": f"USER: {why}", "failure": {"text": why, "traceback": traceback}}
    looks = (failed | {"phase": "DRAINING", "as_of": ago(0)}, failed | {"phase": "FAILED"})
    text = shown(Watched(*looks, event={"kind": "EVIDENCE", "text": f"{why}:\n{traceback}"}))
    assert text.count(why) == 1
    assert "In your code: program.py, line 50\n    float(value)" in text
    assert "workers/program.py" not in text
    looks = (JOB | {"phase": "RUNNING", "as_of": ago(0)}, failed | {"phase": "FAILED"})
    text = shown(Watched(*looks, event={"kind": "DRAINING", "text": f"USER: {why}"}))
    assert text.count(why) == 1, "also when the event is newer than the look at the job"
    crashed = {"text": why, "traceback": "its last words"}
    assert "its last words" in shown(Watched(failed | {"phase": "FAILED", "failure": crashed}))


def test_script_output_is_printed_once_per_line() -> None:
    printed = ("epoch: 1 step: 1, loss is 2.3", "", "[/x] \x1b[31mred", "trained")
    text = shown(Watched(JOB | {"phase": "RUNNING", "as_of": ago(0)}, JOB, output=printed), is_script=True)
    printed_lines = text.splitlines()[:4]
    assert printed_lines == [printed[0], "", "[/x] red", "trained"]
    assert text.count("trained") == 1
    assert "trained" not in shown(Watched(JOB, output=printed)), "a program's curves say how it goes"


def test_brief_api_outage_is_retried() -> None:
    class Restarted(Watched):
        asked = 0

        def rows(self, name: str, part: str, after: int = 0, rank: int | None = None) -> list[Json]:
            self.asked += 1
            if self.asked == 2:
                raise NotReachable("it restarts")
            return super().rows(name, part, after, rank)

    runs = JOB | {"phase": "RUNNING", "as_of": ago(0)}
    text = shown(Restarted(runs, runs, JOB, output=("one", "two", "three")), is_script=True)
    assert text.splitlines()[:3] == ["one", "two", "three"]
    with pytest.raises(NotReachable):
        shown(Restarted(JOB, output=("one", "two", "three")), is_script=True)


SCRIPT_FRAME = '  File "/s/jobs/j1/files/tools/train.py", line 3, in <module>\n    f()\n'


@pytest.mark.parametrize(
    ("frames", "expected"),
    [
        (SCRIPT_FRAME, "tools/train.py, line 3\n    f()"),
        ('  File "/s/h1/script-a_1/up/up/files/train.py", line 5, in g\n    h()\n', "train.py, line 5\n    h()"),
        ('  File "/s/code-0a/net.py", line 1\n    def f(x)\n            ^\n', "net.py, line 1\n    def f(x)"),
        ('  File "/s/code-0a/net.py", line 2, in f\n  File "/lib/a.py", line 9, in g\n    h()\n', "net.py, line 2"),
        (
            f"{SCRIPT_FRAME}ValueError: bad\n# 6 In file /s/jobs/j1/files/net.py:16~17, 8~36\n        return g(x)\n"
            "# 7 In file /lib/mindspore/nn/layer/basic.py:807, 12~39\n        x = h(x)\n            ^~~~\n",
            "net.py, line 16\n    return g(x)",
        ),
    ],
    ids=["script", "elastic", "syntax", "no-source", "graph"],
)
def test_the_innermost_user_frame_is_reported(frames: str, expected: str) -> None:
    failure = {"text": "", "traceback": f"Traceback (most recent call last):\n{frames}"}
    failed = JOB | {"phase": "FAILED", "failure": failure}
    assert f"In your code: {expected}\n`muster status" in shown(Watched(failed))
    assert f"In your code: {expected}\nTraceback" in job_text(failed)


def test_a_startup_failure_is_not_attributed_to_a_user_frame() -> None:
    traceback = 'Traceback (most recent call last):\n  File "/s/j1/code-0a1b/program.py", line 3, in build\n    f()\n'
    failed = JOB | {"phase": "FAILED", "failure": {"kind": "STARTUP", "text": "", "traceback": traceback}}
    assert "program.py" not in shown(Watched(failed))


def test_no_number_is_cut_in_a_narrow_terminal() -> None:
    job = JOB | {
        "phase": "RUNNING",
        "step": 2400,
        "steps_total": 120_000,
        "ranks": 2,
        "seconds_left": 7500.0,
        "metrics": {"accuracy": 0.5, "loss": 0.25},
    }
    assert join_to_width(progress_items(job), 200) == "2400/120000  ranks 2  2 h 5 min left  loss 0.25  accuracy 0.5"
    starts = JOB | {"phase": "LAUNCHING", "step": 0, "steps_total": 0, "ranks": 2}
    assert (
        join_to_width(progress_items(starts, ["compiling", "building", "compiling"]), 200)
        == "ranks 2  building  compiling"
    )
    assert join_to_width(progress_items(job, ["compiling"]), 42) == "2400/120000  ranks 2  joining: compiling"
    assert join_to_width(progress_items(job), 30) == "2400/120000  ranks 2"
    assert "2400/120000  ranks 2" in shown(Watched(job | {"phase": "SUCCEEDED", "seconds_left": None}), 80)


@pytest.mark.parametrize(
    ("seconds", "text"), [(None, None), (89.0, "89 s"), (300.0, "5 min"), (7500.0, "2 h 5 min"), (90_000.0, "1 d 1 h")]
)
def test_durations_are_human_readable(seconds: float | None, text: str | None) -> None:
    assert format_duration(seconds) == text


def test_status_shows_faults_and_remaining_time() -> None:
    job = JOB | {
        "phase": "RUNNING",
        "generation": 4,
        "faults": 3,
        "rescales": 1,
        "as_of": ago(0),
        "steps_per_second": 12.0,
        "seconds_left": 300.0,
    }
    text = job_text(job)
    assert "12 steps/s  5 min left" in text
    assert "3 faults  1 rescale  0 steps redone" in text


def test_epochs_count_from_one_and_ended_job_requests_no_ranks() -> None:
    job = JOB | {"phase": "RUNNING", "epoch": 3, "ranks": 2, "desired_ranks": 3, "as_of": ago(0), "spec": {"epochs": 4}}
    assert "epoch 4/4  samples 9  ranks 2 (requested: 3)" in job_text(job)
    assert "epoch 4/4  ranks 2" in job_text(job | {"samples": 0})
    assert "epoch 4  samples 9  ranks 0  generation" in job_text(job | {"phase": "CANCELLED", "ranks": 0, "spec": {}})


def test_planning_job_suggests_the_plan_command() -> None:
    ended = {"phase": "SUCCEEDED", "as_of": ago(0), "result": {"weights_sha256": None}}
    text = job_text(JOB | ended | {"id": "abc", "spec": {"goal": "plan", "ranks": {"initial": 4}}})
    assert "`muster plan abc --ranks 4` lists its layouts" in text
    assert "weights_sha256" not in text


def test_watch_yields_an_unchanged_job_again() -> None:
    client = client_of_a_still_job()
    looks = client.watch("j1", every=0.01)
    assert [next(looks)["phase"] for _ in range(3)] == ["WAITING"] * 3
    client.close()


def test_wait_returns_on_a_terminal_phase_only(bench: Bench) -> None:
    bench.submit()
    began = time.monotonic()
    assert bench.user.get("/v1/jobs/j1?wait=30&until=WAITING").json()["phase"] == "WAITING"
    assert time.monotonic() - began < 20
    etag = bench.user.get("/v1/jobs/j1").headers["etag"]
    late = bench.user.get("/v1/jobs/j1?wait=0.2&until=end", headers={"if-none-match": etag})
    assert (late.status_code, late.json()["phase"]) == (200, "WAITING")
    assert bench.user.get("/v1/jobs/j1?until=never").status_code == 422


def test_baseline_without_weights_is_inconclusive() -> None:
    def ended(phase: str, weights: str | None = None) -> Json:
        return {"phase": phase, "result": None if weights is None else {"weights_sha256": weights}}

    mine = ended("SUCCEEDED", "a")
    assert same_weights(mine, ended("CANCELLED")) is None
    assert same_weights(ended("CANCELLED"), ended("SUCCEEDED", "a")) is None, "its user ended it, no fault did"
    assert (same_weights(mine, ended("SUCCEEDED", "a")), same_weights(mine, ended("SUCCEEDED", "b"))) == (True, False)
    assert same_weights(ended("FAILED"), ended("SUCCEEDED", "a")) is False


def test_cancellation_right_after_a_fault_does_not_fail_the_drill() -> None:
    back, open_ = (FaultOutcome("kill", 1, NOW, 0.1, seconds, 0, "") for seconds in (0.2, None))
    assert [holds([back, open_], phase, [True]) for phase in (Phase.CANCELLED, Phase.FAILED)] == [True, False]
    assert holds([open_], Phase.CANCELLED, [True]) is None
    assert holds([replace(back, redone=3)], Phase.CANCELLED, [True]) is False


def test_baseline_of_a_cancelled_job_is_not_awaited() -> None:
    report = {"id": 1, "ended": "2026-12-09T15:39:36Z", "twin": "j2", "strikes": [], "holds": None}

    class Cancelled:
        def drills(self, name: str) -> list[Json]:
            return [report]

        def job(self, name: str) -> Json:
            return {"phase": "CANCELLED", "step": 5}

        def wait(self, name: str, limit: float) -> Json:
            assert name == "j1"
            return self.job(name)

    assert follow_drill(cast(Client, Cancelled()), "j1", 1, Console(file=io.StringIO())) == report


def test_drill_is_reported_if_the_job_ends_before_a_checkpoint() -> None:
    report = {"id": 1, "ended": "2026-12-09T15:39:36Z", "twin": None, "strikes": [], "holds": True}

    class Ending:
        def drills(self, name: str) -> list[Json]:
            return [report]

        def job(self, name: str) -> Json:
            return {"phase": "RUNNING", "step": 5}

        def checkpoint(self, name: str, drill: int) -> Json:
            raise MusterError(409, "job j1 is ending or has ended", [])

    assert follow_drill(cast(Client, Ending()), "j1", 1, Console(file=io.StringIO())) == report
