"""Record collection blocks the loop neither on unresponsive hosts nor on many hosts."""

from unittest.mock import MagicMock

import msgspec

from service.control.state.job import Snapshot
from service.control.state.observation import Reporting, Seen
from service.controller.records import HOSTS_PER_VISIT, Records
from tests.support.builders import NOW, at, host, job, live, report
from workers.common.wire.reports import Batch

RANKS = range(1, 17)


def test_unreachable_node_blocks_the_loop_once() -> None:
    """Each call blocks the loop, and therefore all other jobs, for three seconds."""
    reports = {number: msgspec.structs.replace(report(number).report, pending=1) for number in RANKS}
    cluster = MagicMock()
    stores = MagicMock()
    cluster.drain.return_value = None
    cluster.observe.return_value = {number: Reporting(each, is_reachable=False) for number, each in reports.items()}
    snapshot = Snapshot(job(), live(hosts=tuple(RANKS)), tuple(host(number) for number in RANKS))
    seen = Seen({number: Reporting(each) for number, each in reports.items()})
    Records(stores, cluster, MagicMock()).take_due(snapshot, seen, NOW)
    assert cluster.drain.call_count == 1


def create_large_job():
    """Return the records of a job of 100 hosts that all have some, its cluster, its rows and its observations."""
    numbers = range(1, 101)
    seen = {number: Reporting(msgspec.structs.replace(report(number).report, pending=1)) for number in numbers}
    cluster = MagicMock()
    cluster.drain.return_value = Batch(0, ())
    cluster.observe.return_value = seen
    snapshot = Snapshot(job(), live(hosts=tuple(numbers)), tuple(map(host, numbers)))
    return Records(MagicMock(), cluster, MagicMock()), cluster, snapshot, Seen(seen)


def list_drained(cluster):
    return [call.args[0].number for call in cluster.drain.call_args_list]


def test_hosts_of_a_large_job_take_turns() -> None:
    records, cluster, snapshot, seen = create_large_job()
    for second in range(4):
        records.take_due(snapshot, seen, at(second))
        assert cluster.drain.call_count == (second + 1) * HOSTS_PER_VISIT
    assert list_drained(cluster)[:101] == [*range(1, 101), 1]


def test_a_terminating_host_is_asked_again_only_after_an_update() -> None:
    records, cluster, snapshot, seen = create_large_job()
    waiting = [len(records.take_last(snapshot, list(seen.hosts), NOW)) for _ in range(5)]
    assert (waiting, list_drained(cluster)) == ([68, 36, 4, 0, 0], [*seen.hosts])
    seen.hosts[7] = Reporting(msgspec.structs.replace(seen.report(7), seq=2))
    assert not records.take_last(snapshot, list(seen.hosts), NOW)
    assert list_drained(cluster)[100:] == [7]
