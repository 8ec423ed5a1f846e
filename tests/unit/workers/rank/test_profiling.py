"""All ranks profile the same steps and store their traces."""

import json
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from workers.common.storage.artifacts.profiles import parts_of, timeline
from workers.common.storage.folder import FolderStorage
from workers.common.wire.activity import Activity, ActivityPage
from workers.common.wire.headers import Header
from workers.common.wire.protocol import Member, Plan
from workers.rank.telemetry import step_profiler as profiling
from workers.rank.telemetry.step_profiler import Profiling
from workers.rank.telemetry.trace import Operator

PLAN = Plan("j1", 1, 1, tuple(Member(rank, rank + 1, "", rank, rank + 1) for rank in range(3)), "", None)
SPENT: Any = SimpleNamespace(total=0.5, report_seconds=lambda: {"whole": 0.5, "graph": 0.25})


class Operators:
    """One run of an operator each time."""

    def begin(self) -> None:
        pass

    def end(self) -> None:
        pass

    def drop(self) -> None:
        pass

    def read(self) -> Iterator[Operator]:
        yield Operator("MatMul", "Default/MatMul-op1", 1.0, 0.001, 77)


class Rank:
    """A rank's profiler, without a training loop."""

    def __init__(self, host: int, folder: Path) -> None:
        self.channel: Any = SimpleNamespace(wanted_profile=(0, 0), update_report=self.update_report)
        self.reported: list[int] = []
        self.page = ActivityPage(folder / f"phase-{host}")
        work: Any = SimpleNamespace(job="j1", host=host, profile_events=1000)
        self.profiling = Profiling(work, self.channel, FolderStorage(folder), self.page)

    def update_report(self, profiled: int) -> None:
        self.reported.append(profiled)


@pytest.fixture
def ranks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Rank]:
    monkeypatch.setattr(profiling, "Operators", Operators)
    return [Rank(host, tmp_path) for host in (1, 2, 3)]


def make(ranks: list[Rank], steps: range) -> None:
    """Simulate the trainer's steps. `steps` lists the applied step count after each."""
    for step in steps:
        headers = [Header(step - 1, step - 1, 1, False, b"", (), profile=rank.profiling.announced) for rank in ranks]
        for rank in ranks:
            rank.page.enter(Activity.COMPUTE, step - 1)
            rank.profiling.read_requests(headers)
            rank.page.enter(Activity.IDLE, step)
            rank.profiling.after_step(step, SPENT, PLAN)


def recorded(folder: Path, number: int = 1) -> dict[int, list[str]]:
    """The steps in a profile, by host."""
    storage = FolderStorage(folder)
    whole = json.loads(b"".join(timeline(storage, parts_of(storage, "j1", number, has_operators=True))))
    found: dict[int, list[str]] = {}
    for event in whole["traceEvents"]:
        if event.get("cat") == "step":
            found.setdefault(event["pid"], []).append(event["name"])
    return found


def test_request_to_one_rank_profiles_the_same_steps_on_all(ranks: list[Rank], tmp_path: Path) -> None:
    make(ranks, range(1, 4))
    ranks[1].channel.wanted_profile = (1, 2)
    make(ranks, range(4, 10))
    for rank in ranks:
        rank.profiling.end()
    assert recorded(tmp_path) == {host: ["step 6", "step 7"] for host in (1, 2, 3)}
    assert [rank.reported for rank in ranks] == [[1]] * 3
    assert all(rank.page.on_change is None for rank in ranks), "afterwards nothing is recorded any more"


def test_lost_and_late_ranks_do_not_block_the_profile(ranks: list[Rank], tmp_path: Path) -> None:
    ranks[0].channel.wanted_profile = (1, 3)
    make(ranks, range(1, 4))
    make(ranks[:2], range(4, 8))
    ranks[0].profiling.end()
    ranks[1].profiling.end()
    assert recorded(tmp_path) == {host: ["step 3", "step 4", "step 5"] for host in (1, 2)}
    late = Rank(4, tmp_path)
    make([ranks[0], late], range(10, 12))
    assert late.reported == [1]


def test_rank_that_ends_early_delivers_a_partial_trace(ranks: list[Rank], tmp_path: Path) -> None:
    ranks[0].channel.wanted_profile = (1, 100)
    make(ranks, range(1, 5))
    for rank in ranks:
        rank.profiling.end()
    assert recorded(tmp_path) == {host: ["step 3", "step 4"] for host in (1, 2, 3)}


def test_events_nest_within_steps_with_one_track_per_thread(ranks: list[Rank], tmp_path: Path) -> None:
    ranks[0].channel.wanted_profile = (1, 1)
    make(ranks[:1], range(1, 5))
    ranks[0].profiling.end()
    storage = FolderStorage(tmp_path)
    events = json.loads(b"".join(timeline(storage, parts_of(storage, "j1", 1, has_operators=True))))["traceEvents"]
    (step,) = [event for event in events if event.get("cat") == "step"]
    (part,) = [event for event in events if event.get("cat") == "part"]
    (operator,) = [event for event in events if event.get("cat") == "operator"]
    assert step["ts"] <= part["ts"]
    assert part["ts"] + part["dur"] <= step["ts"] + step["dur"]
    assert (step["args"], part["name"]) == ({"whole": 500.0, "graph": 250.0}, "compute")
    assert (operator["tid"], operator["dur"], operator["args"]) == (1, 1000.0, {"place": "Default/MatMul-op1"})
    only = json.loads(b"".join(timeline(storage, parts_of(storage, "j1", 1, has_operators=False))))["traceEvents"]
    assert [event for event in only if event.get("cat") == "operator"] == []


def test_full_storage_does_not_stop_training(
    ranks: list[Rank], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError("no space left")

    monkeypatch.setattr(profiling, "put_part", full)
    ranks[0].channel.wanted_profile = (1, 1)
    make(ranks, range(1, 5))
    for rank in ranks:
        rank.profiling.end()
    assert [rank.reported for rank in ranks] == [[1]] * 3
    assert "the profile lacks rank 2: no space left" in caplog.text


def test_trace_size_per_rank_is_limited(ranks: list[Rank], tmp_path: Path) -> None:
    ranks[0].profiling._work.profile_events = 3 * 4
    ranks[0].channel.wanted_profile = (1, 50)
    make(ranks, range(1, 60))
    ranks[0].profiling.end()
    storage = FolderStorage(tmp_path)
    events = json.loads(b"".join(timeline(storage, parts_of(storage, "j1", 1, has_operators=True))))["traceEvents"]
    assert len([event for event in events if event.get("cat") == "part" and event["pid"] == 1]) <= 4
    label = "only the first 4 events of each kind; see `muster retention set --profile-events`"
    assert {"labels": label} in [event.get("args") for event in events]
