"""Diagnosis of host deaths and unresponsive nodes."""

from collections.abc import Iterator
from pathlib import Path
from threading import Event
from unittest.mock import MagicMock

import pytest
from ray.exceptions import ActorDiedError, GetTimeoutError

from service.cluster import ray_cluster
from service.cluster.names import HostName
from service.cluster.ray_cluster import summarize_actor_error
from service.control.state.observation import Dead, Node, Reporting
from tests.builders import report
from tests.eventually import eventually
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import SaveCommand, encode

DIED = """The actor died unexpectedly before finishing this task.
\tclass_name: RankHostActor
\tactor_id: 32c9
\tpid: 117
\tip: 10.0.0.2
The actor is dead because its worker process has died. Worker exit type: SYSTEM_ERROR
"""
NODE = "a" * 56
FULL = """OOM kill reason: Memory usage 7441809408B exceeded threshold of 7401099776B (29.3% of 25275936768B limit)"""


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


def test_pending_terminations_do_not_block_commands(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """An unresponsive node may have had a hundred ranks."""
    answers = Event()
    told = Event()
    well = HostName("well", 1)

    def end(*_: object) -> Dead:
        answers.wait(30)
        return Dead("ended", False, True)

    for name, value in {"list_nodes": ((), {}), "list_live_hosts": (well,), "find_actor": MagicMock()}.items():
        monkeypatch.setattr(ray_cluster, name, lambda *_, value=value: value)
    monkeypatch.setattr(ray_cluster.RayCluster, "_listen", lambda *_: None)
    monkeypatch.setattr(ray_cluster.RayCluster, "_terminate", end)
    monkeypatch.setattr(ray_cluster.ray, "get", lambda ref, timeout: told.set())
    cluster = ray_cluster.RayCluster(tmp_path)
    for number in range(100):
        cluster.end(HostName("lost", number), NODE)
    cluster.send_command(well, SaveCommand(1, 1, 0))
    is_told = told.wait(5)
    answers.set()
    cluster.close()
    assert is_told


def test_monitoring_survives_any_ray_exception(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """If its threads died, the controller would wait for Ray forever, or treat a dead host as healthy."""
    node = Node(NODE, "node-a", {"CPU": 1})
    well = HostName("well", 1)
    looks = iter([((), {}), RuntimeError("can't start new thread"), ((node,), {})])
    reports = iter([OSError("no descriptor is free"), encode(report(1).report)])

    def answer(looks: Iterator[object], last: object) -> object:
        if isinstance(found := next(looks, last), Exception):
            raise found
        return found

    monkeypatch.setattr(ray_cluster, "NODES_POLL_SECONDS", 0.01)
    monkeypatch.setattr(ray_cluster, "REPORT_WAIT_SECONDS", 0.01)
    monkeypatch.setattr(ray_cluster, "list_nodes", lambda: answer(looks, ((node,), {})))
    monkeypatch.setattr(ray_cluster, "list_live_hosts", lambda: (well,))
    monkeypatch.setattr(ray_cluster, "find_actor", MagicMock())
    monkeypatch.setattr(ray_cluster.ray, "get", lambda ref, timeout: answer(reports, encode(report(1).report)))
    cluster = ray_cluster.RayCluster(tmp_path)
    eventually(lambda: cluster.capacity().nodes == (node,), 5)
    eventually(lambda: isinstance(cluster.observe("well")[1], Reporting), 5)
    cluster.close()


def test_a_large_job_has_longer_polls_until_a_host_misses_one(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(ray_cluster, "list_nodes", lambda: ((), {}))
    monkeypatch.setattr(ray_cluster, "list_live_hosts", lambda: ())
    monkeypatch.setattr(ray_cluster, "REPORT_WAIT_SECONDS", 0.01)
    answers = [encode(report(1).report), GetTimeoutError("no answer"), encode(report(1).report), ActorDiedError()]
    monkeypatch.setattr(ray_cluster.ray, "get", MagicMock(side_effect=answers))
    monkeypatch.setattr(ray_cluster, "is_alive", lambda node: True)
    cluster = ray_cluster.RayCluster(tmp_path)
    for number in range(1024):
        cluster._observations.record(HostName("large", number), report(number))
    handle = MagicMock()
    cluster._listen(HostName("large", 1), handle)
    cluster.close()
    assert [call.kwargs["wait"] for call in handle.report.remote.call_args_list] == [4, 4, 0.01, 4]
