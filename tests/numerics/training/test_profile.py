"""Profiling leaves the weights unchanged and records the expected trace."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.eventually import eventually
from tests.support.fork_servers import SERVERS
from tests.support.ranks.runs import DIGITS, SPREAD, train
from workers.common.local_spec import read_spec
from workers.common.storage.artifacts.profiles import parts_of, timeline
from workers.common.storage.folder import FolderStorage
from workers.common.wire.frames import send_frame
from workers.common.wire.protocol import ProfileCommand, encode
from workers.common.wire.reports import Result
from workers.compute.engine.passes import Clock
from workers.local import TERM, LocalRun
from workers.rank.telemetry.step_times import StepTimes

pytestmark = [pytest.mark.mindspore]
Json = dict[str, Any]


def profiled(code: Path, folder: Path, **changes: Any) -> Result:
    """Train on two ranks, and send the second one two profiling requests."""
    run = LocalRun(read_spec(code) | changes, code, 2, folder, SERVERS)
    try:
        run.wait_all(("ready",))
        run.send_plan(1)
        for number, steps in ((1, 4), (2, 2)):
            eventually(lambda: run.ranks[1].report.step >= 3, 60)
            send_frame(run.ranks[1].process.channel, encode(ProfileCommand(1, TERM, number, steps)))
            eventually(lambda wanted=number: min(rank.report.profiled for rank in run.ranks) == wanted, 60)
            assert run.ranks[0].report.state == "training", "the job goes on after the profile"
        run.wait_all(("finished",), 1)
    finally:
        run.end()
    result = run.ranks[0].report.result
    assert result is not None
    return result


def events_of(folder: Path, number: int) -> list[Json]:
    storage = FolderStorage(folder / "storage")
    parts = parts_of(storage, "local", number, has_operators=True)
    found: list[Json] = json.loads(b"".join(timeline(storage, parts)))["traceEvents"]
    return found


@pytest.mark.parametrize(
    ("code", "changes"),
    [
        pytest.param(DIGITS, {"epochs": None, "steps": 400}, marks=pytest.mark.endurance),
        (SPREAD, {"epochs": None, "steps": 200, "shards": 2, "pace_ms": 10, "layout": {"stages": 2}}),
        pytest.param(SPREAD, {"epochs": None, "steps": 200, "layout": {"tensor": 2}}, marks=pytest.mark.endurance),
    ],
    ids=["whole", "stages", "parts"],
)
def test_a_profiled_job_ends_with_the_same_weights(code: Path, changes: Json, tmp_path: Path) -> None:
    result = profiled(code, tmp_path / "profiled", **changes)
    alone = train(code, 1, tmp_path / "alone", **changes | {"layout": {}, "pace_ms": 0}).result
    assert (result.weights_sha256, result.ledger) == (alone.weights_sha256, alone.ledger)
    for number, steps in ((1, 4), (2, 2)):
        events = events_of(tmp_path / "profiled", number)
        made = [(event["pid"], event["name"]) for event in events if event.get("cat") == "step"]
        names = {name for _, name in made}
        assert (len(made), len(names)) == (2 * steps, steps), "both ranks record the same steps"
    assert_operators_lie_within_steps(events_of(tmp_path / "profiled", 1))


def assert_operators_lie_within_steps(events):
    for host in (0, 1):
        mine = [event for event in events if event["pid"] == host]
        steps = [event for event in mine if event.get("cat") == "step"]
        begin = steps[0]["ts"]
        end = steps[-1]["ts"] + steps[-1]["dur"]
        operators = [event for event in mine if event.get("cat") == "operator"]
        assert any(event["name"] == "MatMul" for event in operators)
        assert all(begin <= event["ts"] and event["ts"] + event["dur"] <= end for event in operators)


def test_the_hosts_share_is_the_generations_median_without_any_wait():
    waits = dict.fromkeys(("device_wait", "exchange", "tp_all_reduce", "bubble", "fetch", "paced"), 1.0)
    times = StepTimes()
    for _ in range(9):
        times.add(Clock(total=1.0))
    times.begin()
    shares = []
    for total in 8.0, 8.0, 100.0, 8.0:
        times.add(Clock(total=total, **waits))
        shares.append(times.measure_host_share())
    assert shares == [None, None, None, 0.25]


def test_step_times_are_reported_under_their_released_names():
    times = StepTimes()
    times.add(spent := Clock(graph=2.0, tp_all_reduce=1.0, total=5.0, steps=1, micro_batch_count=4, transferred=7))
    measured = {"graph": 2.0, "row": 1.0, "whole": 5.0, "over": 3.0, "steps": 1, "shards": 4, "transferred": 7}
    idle = dict.fromkeys(("fetch", "paced", "sum", "exchange", "wait", "add", "apply", "bubble"), 0.0)
    assert times.summary(spent) == {f"step_{name}": value for name, value in (measured | idle).items()}
