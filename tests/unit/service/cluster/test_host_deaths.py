"""Diagnosis of host deaths and unresponsive nodes."""

from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from queue import SimpleQueue
from threading import Event, active_count
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace
from ray._private import auto_init_hook
from ray.exceptions import ActorDiedError, ActorUnavailableError, GetTimeoutError

from service.cluster import ray_cluster
from service.cluster.names import HostName
from service.cluster.observations import Observations
from service.cluster.ray_cluster import summarize_actor_error
from service.control.state.observation import Dead, Node, Reporting, Starting
from tests.support.builders import report
from tests.support.eventually import eventually
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Plan, SaveCommand, encode
from workers.common.wire.reports import Refused

DIED = """The actor died unexpectedly before finishing this task.
\tclass_name: RankHostActor
\tactor_id: 32c9
\tpid: 117
\tip: 10.0.0.2
The actor is dead because its worker process has died. Worker exit type: SYSTEM_ERROR
"""
NODE = "a" * 56
FULL = """OOM kill reason: Memory usage 7441809408B exceeded threshold of 7401099776B (29.3% of 25275936768B limit)"""
WELL = HostName("well", 1)


class Method:
    """An actor's method, whose calls the test answers."""

    def __init__(self) -> None:
        self.calls = SimpleQueue()

    def remote(self, **arguments):
        call = Future()
        call.arguments = arguments
        self.calls.put(call)
        return SimpleNamespace(future=lambda: call)

    def take(self):
        return self.calls.get(timeout=30)


@pytest.fixture
def host(monkeypatch):
    """The actor of every host that a cluster finds, by default only WELL."""
    actor = SimpleNamespace(report=Method(), tell=Method())
    for name, value in {
        "list_nodes": ((), {}),
        "list_live_hosts": (WELL,),
        "find_actor": actor,
        "is_alive": True,
    }.items():
        monkeypatch.setattr(ray_cluster, name, lambda *_, value=value: value)
    monkeypatch.setattr(ray_cluster, "REPORT_WAIT_SECONDS", 0.01)
    monkeypatch.setattr(ray_cluster, "UNREACHABLE_SECONDS", 600)
    return actor


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        (DIED, "The actor is dead because its worker process has died. Worker exit type: SYSTEM_ERROR"),
        (FULL, Reason.of("heard_full", used="7.4", total="25.3")),
        ("The actor is not there.", "The actor is not there."),
    ],
    ids=["died", "memory full", "one line"],
)
def test_death_cause_is_extracted(text: str, wanted: str) -> None:
    assert summarize_actor_error(text) == wanted


@pytest.mark.parametrize(
    ("first", "why"),
    [(GetTimeoutError("no answer"), Reason.of("node_unresponsive")), (False, Reason.of("processes_unkillable"))],
    ids=["starts no process", "storage hangs there"],
)
def test_node_that_cannot_terminate_a_host_is_unreachable(
    first: object, why: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Ray still reports the node as alive."""
    answers = [first, True]

    def get(ref: object, timeout: float) -> object:
        if isinstance(answer := answers.pop(0), Exception):
            raise answer
        return answer

    for name, value in {"list_nodes": ((), {}), "list_live_hosts": (), "find_actor": None, "is_alive": True}.items():
        monkeypatch.setattr(ray_cluster, name, lambda *_, value=value: value)
    monkeypatch.setattr(ray_cluster, "clear_host", MagicMock())
    monkeypatch.setattr(ray_cluster.ray, "get", get)
    cluster = ray_cluster.RayCluster(tmp_path)
    host = HostName("j1", 1)
    cluster.end(host, NODE)
    eventually(lambda: cluster.observe("j1") == {1: Dead(why, False, False, is_away=True)})

    def is_ended() -> bool:
        cluster.end(host, NODE)
        return cluster.observe("j1") == {1: Dead("ended", False, True)}

    eventually(is_ended)
    cluster.close()


def test_pending_terminations_do_not_block_commands(host, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """An unresponsive node may have had a hundred ranks."""
    answers = Event()

    def end(*_: object) -> Dead:
        answers.wait(60)
        return Dead("ended", False, True)

    monkeypatch.setattr(ray_cluster.RayCluster, "_terminate", end)
    with closing(ray_cluster.RayCluster(tmp_path)) as cluster:
        for number in range(100):
            cluster.end(HostName("lost", number), NODE)
        cluster.send_command(WELL, SaveCommand(1, 1, 0))
        assert host.tell.take().arguments == {"command": encode(SaveCommand(1, 1, 0))}
        answers.set()


def test_monitoring_survives_any_ray_exception(host, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """If it ended, the controller would wait for Ray forever, or treat a dead host as healthy."""
    node = Node(NODE, "node-a", {"CPU": 1})
    looks = iter([((), {}), RuntimeError("can't start new thread"), ((node,), {})])

    def answer(looks: Iterator[object], last: object) -> object:
        if isinstance(found := next(looks, last), Exception):
            raise found
        return found

    monkeypatch.setattr(ray_cluster, "NODES_POLL_SECONDS", 0.01)
    monkeypatch.setattr(ray_cluster, "list_nodes", lambda: answer(looks, ((node,), {})))
    with closing(ray_cluster.RayCluster(tmp_path)) as cluster:
        host.report.take().set_exception(OSError("no descriptor is free"))
        host.report.take().set_result(encode(report(1).report))
        eventually(lambda: cluster.capacity().nodes == (node,), 5)
        eventually(lambda: isinstance(cluster.observe("well")[1], Reporting), 5)
        host.report.take().set_exception(ActorDiedError())
        eventually(lambda: isinstance(cluster.observe("well")[1], Dead), 5)


def test_a_large_job_has_longer_polls_until_a_host_misses_one(host, tmp_path: Path) -> None:
    waits = []
    with closing(ray_cluster.RayCluster(tmp_path)) as cluster:
        call = host.report.take()
        for number in range(2, 1025):
            cluster._observations.record(HostName("well", number), report(number))
        for has_failed in (False, True, False):
            if has_failed:
                call.set_exception(ActorUnavailableError("the connection broke", None))
            else:
                call.set_result(encode(report(1).report))
            call = host.report.take()
            waits.append(call.arguments["wait"])
    assert waits == [10.24, 0.01, 10.24]


def test_hosts_take_no_threads(host, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(ray_cluster, "list_live_hosts", lambda: [HostName("well", number) for number in range(100)])
    before = active_count()
    with closing(ray_cluster.RayCluster(tmp_path)):
        eventually(lambda: host.report.calls.qsize() == 100)
        assert active_count() < before + 10


def test_a_late_report_counts_without_another_call(host, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A controller that repeated its calls under overload would never catch up."""
    monkeypatch.setattr(ray_cluster, "UNRESPONSIVE_AFTER_CALLS", 1_000_000)
    with closing(ray_cluster.RayCluster(tmp_path)) as cluster:
        first = host.report.take()
        monkeypatch.setattr(ray_cluster, "UNREACHABLE_SECONDS", 0)
        first.set_result(encode(report(1).report))
        late = host.report.take()
        eventually(lambda: not cluster.observe("well")[1].is_reachable)
        late.set_result(encode(replace(report(1).report, seq=7)))
        assert host.report.take().arguments["after"] == 7


def test_a_host_that_never_answers_is_called_again_and_becomes_silent(host, monkeypatch, tmp_path: Path) -> None:
    monkeypatch.setattr(ray_cluster, "UNREACHABLE_SECONDS", 0)
    with closing(ray_cluster.RayCluster(tmp_path)) as cluster:
        host.report.take()
        host.report.take()
        assert cluster.observe("well") == {1: Starting(is_silent=True)}


@pytest.mark.parametrize(
    ("answer", "is_repeated"), [(None, False), (encode(Refused("not started")), True)], ids=["accepted", "refused"]
)
def test_only_a_refused_plan_is_repeated_at_once(host, answer, is_repeated, tmp_path: Path) -> None:
    """The reconciler sends a plan in each pass until the host's report shows it."""
    plan = Plan("well", 1, 1, (), "", None)
    with closing(ray_cluster.RayCluster(tmp_path)) as cluster:
        cluster.send_command(WELL, plan)
        host.tell.take().set_result(answer)
        cluster.send_command(WELL, plan)
        cluster.send_command(WELL, SaveCommand(1, 1, 0))
        assert (host.tell.take().arguments["command"] == encode(plan)) == is_repeated


def test_a_command_without_an_answer_is_repeated_after_its_timeout(host, monkeypatch, tmp_path: Path) -> None:
    with closing(ray_cluster.RayCluster(tmp_path)) as cluster:
        for step, timeout in enumerate((600, 0)):
            monkeypatch.setattr(ray_cluster, "CALL_TIMEOUT_SECONDS", timeout)
            cluster.send_command(WELL, SaveCommand(1, 1, step))
            cluster.send_command(WELL, SaveCommand(1, 1, step))
    assert host.tell.calls.qsize() == 1 + 2


def test_a_large_jobs_updates_are_combined_without_delaying_other_jobs() -> None:
    clock = SimpleNamespace(now=0.0)
    observations = Observations(lambda: clock.now)

    def update_at(now: float, *jobs: str) -> frozenset[str]:
        clock.now = now
        for job in jobs:
            observations.record(HostName(job, 1), report(1))
        return observations.wait(timedelta(0))

    for number in range(1024):
        observations.record(HostName("large", number), report(number), is_update=False)
    assert update_at(0, "large", "small") == {"large", "small"}
    assert update_at(0.001, "large", "small") == {"small"}
    assert update_at(0.3) == {"large"}
    assert update_at(1) == set()


def test_a_call_after_the_shutdown_starts_no_ray(monkeypatch) -> None:
    init = MagicMock()
    monkeypatch.setattr("ray.init", init)
    monkeypatch.setattr("ray.is_initialized", lambda: False)
    monkeypatch.setattr(auto_init_hook, "enable_auto_connect", True)
    ray_cluster.connect("127.0.0.1:1")
    auto_init_hook.auto_init_ray()  # each of Ray's public functions begins with this
    assert [call.kwargs.get("address") for call in init.call_args_list] == ["127.0.0.1:1"]
