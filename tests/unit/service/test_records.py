"""Record collection does not block on unresponsive hosts."""

from unittest.mock import MagicMock

import msgspec

from service.control.state.job import Snapshot
from service.control.state.observation import Reporting, Seen
from service.controller.records import Records
from tests.builders import NOW, host, job, live, report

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
