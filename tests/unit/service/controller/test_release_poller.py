"""The controller polls the nodes' releases only while they may differ from its own."""

from types import SimpleNamespace

import pytest

from service.control.state.observation import Node
from tests.support.builders import report
from workers.common.release import RELEASE, UNREPORTED_RELEASE

pytestmark = pytest.mark.slow  # importing Ray
NODES = [Node(name * 56, name, {"CPU": 1}) for name in "ab"]


def test_polls_begin_with_a_host_of_another_release_and_end_with_the_upgrade(monkeypatch):
    from service.cluster import release_poller

    installed = {NODES[0].id: "", NODES[1].id: RELEASE}
    polled = []

    def place(scheduling_strategy):
        polled.append(scheduling_strategy.node_id)
        return SimpleNamespace(remote=lambda: installed[scheduling_strategy.node_id])

    def poll():
        poller.attach(NODES, ())
        return [node.release for node in poller.attach(NODES, ())]

    ray = SimpleNamespace(wait=lambda tasks, timeout: (tasks, []), get=lambda task, timeout: task)
    monkeypatch.setattr(release_poller, "ray", ray)
    monkeypatch.setattr(release_poller, "read_release", SimpleNamespace(options=place))
    monkeypatch.setattr(release_poller, "POLL_SECONDS", 0)
    poller = release_poller.ReleasePoller()
    poller.note_host(report(1).report)
    assert (poll(), polled) == (["", ""], [])
    poller.note_host(report(1, release=UNREPORTED_RELEASE).report)
    assert poll() == [UNREPORTED_RELEASE, RELEASE]
    installed[NODES[0].id] = RELEASE
    assert poll() == [RELEASE, RELEASE]
    assert (poll(), len(polled)) == ([RELEASE, RELEASE], 4)
