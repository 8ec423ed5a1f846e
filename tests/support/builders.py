"""Test data builders with defaults, so that a test sets only the relevant fields."""

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec

from service.control.state.job import Generation, GenerationState, Host, Job, Phase
from service.control.state.observation import Capacity, HostSeen, Node, Reporting
from service.control.state.teams import Team
from workers.common.release import RELEASE
from workers.common.spec.model import JobSpec
from workers.common.wire.features import Feature
from workers.common.wire.reports import Exit, Failure, HostReport, RankReport, Restored

NOW = datetime(2026, 1, 1, tzinfo=UTC)
DIGEST = "0" * 64


def at(seconds: float) -> datetime:
    """Return the test's start time plus an offset in seconds."""
    return NOW + timedelta(seconds=seconds)


def spec(**changes: Any) -> JobSpec:
    """A spec of two ranks (one to four), four shards and twelve steps."""
    body: dict[str, Any] = {
        "name": "job",
        "program": "program:build",
        "bundle": DIGEST,
        "shards": 4,
        "shard_batch": 8,
        "steps": 12,
        "ranks": {"initial": 2, "min": 1, "max": 4},
        "checkpoint": {"every_steps": 4, "every_seconds": 0},
    }
    return JobSpec.model_validate(body | changes)


def job(phase: Phase = Phase.WAITING, **changes: Any) -> Job:
    """Build a job in the given phase."""
    values: dict[str, Any] = {"id": "j1", "spec": spec(), "created": NOW, "phase": phase, "rank_release": RELEASE}
    return Job(**(values | changes))


def generation(number: int = 1, hosts: tuple[int, ...] = (1, 2), **changes: Any) -> Generation:
    """A planned generation."""
    values: dict[str, Any] = {
        "number": number,
        "state": GenerationState.PLANNED,
        "hosts": hosts,
        "why": "a test",
        "planned_at": NOW,
        "secret": "ab" * 32,
    }
    return Generation(**(values | changes))


def live(number: int = 1, hosts: tuple[int, ...] = (1, 2), **changes: Any) -> Generation:
    """Build a live generation."""
    values: dict[str, Any] = {
        "state": GenerationState.LIVE,
        "seal": 1,
        "addresses": tuple(f"127.0.0.1:{1000 + host}" for host in hosts),
        "live_at": NOW,
        "from_step": 0,
    }
    return generation(number, hosts, **(values | changes))


def host(number: int, generation: int = 1, node: str = "a") -> Host:
    """A wanted host."""
    return Host(number, generation, node)


SPEC_FEATURES = frozenset(Feature) - {Feature.STANDBY, Feature.GRID, Feature.PROFILING}
"""The features that let a host run any job, without those that the controller uses only where it finds them."""


def with_feature(observed: Reporting, feature: Feature) -> Reporting:
    """Return the report of the same host with one more feature."""
    return Reporting(msgspec.structs.replace(observed.report, features=observed.report.features | {feature}))


def report(
    number: int,
    state: str = "training",
    *,
    received: int = 1,
    end: Exit | None = None,
    features: Iterable[str] = SPEC_FEATURES,
    release: str = RELEASE,
    **changes: Any,
) -> Reporting:
    """Build the report of a host whose rank is in `state` and has received generation `received`."""
    values: dict[str, Any] = {
        "state": state,
        "generation": received,
        "address": f"127.0.0.1:{1000 + number}",
        "pid": 100 + number,
        "probe": {"result": "p"},
        "numeric_class": {"device": "CPU"},
        "restored": Restored(0, 0, ()),
        "steps_total": 12,
    }
    rank = RankReport(**(values | changes))
    return Reporting(
        HostReport(number, 1, "a", 1, received, rank, end, 0, features=frozenset(features), release=release)
    )


def in_state(observed: HostSeen, state: str) -> Reporting:
    """Return a host's report with another state of its rank."""
    assert isinstance(observed, Reporting)
    rank = msgspec.structs.replace(observed.report.rank, state=state)
    return Reporting(msgspec.structs.replace(observed.report, rank=rank))


def killed(number: int, signal: int = 9, **changes: Any) -> Reporting:
    """Build the report of a host whose rank was killed by a signal."""
    return report(number, end=Exit(None, signal, False, ""), **changes)


def failed(
    number: int, kind: str = "user", summary: str = "it broke", step: int = 3, trace: str = "trace"
) -> Reporting:
    """Build the report of a host whose rank reported a failure."""
    return report(number, "failed", failure=Failure(kind, summary, trace, step))


def capacity(**cpus: float) -> Capacity:
    """Build a cluster from node names and CPU counts."""
    return Capacity(tuple(Node(name, f"node-{name}", {"CPU": amount}) for name, amount in cpus.items()))


def write(folder: Path, **files: str) -> Path:
    """A folder of Python files by module name."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (folder / f"{name}.py").write_text(text)
    return folder


def put_team(store, team: Team) -> None:
    """Create a team, or replace its settings."""
    if team.name in store.load_config().teams:
        store.update(team.name, lambda _: team)
    else:
        store.create(team)
