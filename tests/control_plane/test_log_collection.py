"""Collection of a burst of log lines by the real reconciler."""

from random import Random

import pytest

from service.cluster.names import HostName
from service.control.lifecycle.retention import Rule
from service.store.job_state.requests import RequestStore
from service.store.job_state.retention import RetentionStore
from service.store.telemetry import bulk
from tests.control_plane.run import Run
from tests.control_plane.simulation import databases
from tests.control_plane.test_unresponsive_node import SLOW, go_on
from tests.support.builders import spec
from workers.common.wire.reports import Record
from workers.host import outbox


@pytest.mark.slow
def test_a_host_is_terminated_only_after_its_log_is_stored(monkeypatch):
    stored = []
    put_lines = bulk.put_lines
    monkeypatch.setattr(outbox, "MAX_BATCH_RECORDS", 10)
    monkeypatch.setattr(bulk, "put_lines", lambda *given: (stored.extend(given[-1]), put_lines(*given)))
    with databases() as folder:
        run = Run(folder, Random(1))
        RetentionStore(run.engine).set_rule("default", Rule(log_mib_per_hour=5))
        RequestStore(run.engine).submit("mine", spec(**SLOW), run.now)
        go_on(run, 10)
        name = HostName("mine", 1)
        host = run.world.hosts[name]
        assert host.order.work.log_mib_per_hour == 5
        host.outbox.add(tuple(Record("line", 1, 1, f"burst {index}", 0.0) for index in range(500)))
        run.world.kill_rank(name)
        go_on(run, 0.5)
        assert len(stored) < 500, "a burst must not stall the loop"
        go_on(run, 15)
        assert sum(record.name.startswith("burst") for record in stored) == 500
        assert run.world.hosts[HostName("mine", 2)].rank.state == "training"
        run.engine.dispose()
        run.controller.close()
