"""A failed telemetry poll leaves the node list intact."""

from types import SimpleNamespace

import msgspec
import pytest

from service.control.state.observation import Node
from workers.common.wire.devices import DeviceStatus

pytestmark = pytest.mark.slow  # importing Ray
STATUS = DeviceStatus("gpu", 0, health="ok")
NODES = [Node(name * 56, name, {"GPU": 1}) for name in "ab"]


def refuse_task():
    raise ConnectionError("the task cannot be submitted")


@pytest.mark.parametrize("poll", [refuse_task, lambda: msgspec.msgpack.encode([{"kind": "tpu", "index": 0}])])
def test_one_node_cannot_stop_the_telemetry_of_others(monkeypatch, poll):
    from service.cluster import device_poller

    def place(scheduling_strategy):
        is_broken = scheduling_strategy.node_id == NODES[0].id
        return SimpleNamespace(remote=lambda kinds: poll() if is_broken else msgspec.msgpack.encode([STATUS]))

    ray = SimpleNamespace(wait=lambda tasks, timeout: (tasks, []), get=lambda task, timeout: task)
    monkeypatch.setattr(device_poller, "ray", ray)
    monkeypatch.setattr(device_poller, "poll_devices", SimpleNamespace(options=place))
    poller = device_poller.DevicePoller()
    poller.attach(NODES)
    assert [node.devices for node in poller.attach(NODES)] == [(), (STATUS,)]
