"""Node cordoning, draining and quarantine."""

from dataclasses import replace

import msgspec
import pytest

from api.cli.render import penalty_rows
from service.control.health.nodes import (
    CORDON,
    DRAIN,
    MISCOMPUTES,
    QUARANTINE,
    UNREACHABLE,
    Cordon,
    CordonKind,
    apply_cordons,
    find_unhealthy_nodes,
)
from service.control.health.witnesses import History, Loss, Witness, group_crashes, has_progressed_without
from service.control.lifecycle.draft import Decision
from service.control.state.job import Exclusion, Host, Suspicion
from service.control.state.observation import Capacity, Node, Notice, Reporting, Seen
from service.controller.node_monitor import NodeMonitor
from service.errors import Conflict, NotFound
from service.store.job_state.jobs import JobStore
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from service.store.lease import new_term
from service.store.resources.cordons import CordonStore
from tests.support.builders import NOW, at, capacity, live, report, spec
from tests.support.databases import Databases
from tests.unit.service.control.scheduling.builders import claim, offers_for
from workers.common.messages.reason import Reason
from workers.common.wire.devices import DeviceStatus
from workers.common.wire.reports import Failure, Health, RankReport

WELL = Health(0.001, 0.004, 0.01, 0.001)
TWO = capacity(a=4, b=4).nodes


def stands(kind: CordonKind, **changes: object) -> tuple[Node, ...]:
    return apply_cordons(TWO, [replace(Cordon("a", "node-a", kind, "new disks"), **changes)], NOW)  # type: ignore[arg-type]


def test_cordoned_node_takes_no_rank_and_is_named_in_the_reason() -> None:
    offer = offers_for([claim("j", 1, 8)], Capacity(stands(CORDON)))["j"]
    assert set(offer.nodes) <= {"b"}
    assert "node-a (cordoned: new disks)" in offer.text


def test_only_draining_nodes_evict_ranks_with_a_deadline() -> None:
    assert [node.notice for node in stands(CORDON)] == [None, None]
    assert stands(DRAIN, by=at(60))[0].notice == Notice(
        Reason.of("because", what=Reason.of("node_drains"), why="new disks"), at(60)
    )


def test_ray_drain_notices_apply() -> None:
    noticed_node = replace(TWO[0], notice=Notice("its node was told to go", at(30)))
    assert apply_cordons([noticed_node], [], NOW)[0].closed == "draining: its node was told to go"


def test_cordon_follows_the_node_name() -> None:
    assert stands(CORDON, node="gone")[0].closed
    twins = (replace(TWO[0], id="x"), TWO[0])
    assert [bool(node.closed) for node in apply_cordons(twins, [Cordon("a", "node-a", CORDON, "")], NOW)] == [
        False,
        True,
    ]


def test_quarantine_expires() -> None:
    assert stands(QUARANTINE, by=at(1))[0].closed
    assert not stands(QUARANTINE, by=at(-1))[0].closed


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"compute": 0.005}, "compute health check took 0.005"),
        ({"disk": 3.0}, "disk"),
        ({"wrong": "it lies"}, "it lies"),
    ],
)
def test_much_slower_node_is_unhealthy(changes: dict[str, float], words: str) -> None:
    slow = Health(**({name: getattr(WELL, name) for name in WELL.__struct_fields__} | changes))
    found = find_unhealthy_nodes({"a": WELL, "b": slow, "c": WELL})
    assert list(found) == ["b"]
    assert words in found["b"]
    assert find_unhealthy_nodes({"a": WELL, "b": WELL}) == {}
    assert find_unhealthy_nodes({"b": replace_wrong(slow)}) == {}, "alone there is nothing to compare it with"


def replace_wrong(health: Health) -> Health:
    return Health(health.compute, health.memory, health.disk, health.storage)


def test_a_job_that_has_ever_crashed_on_another_node_is_no_witness():
    here = Witness("x", "user", (Loss("a", "RANK_CRASH"), Loss("a", "HANG"), Loss("b", "NODE_LOST")))
    anywhere = Witness("y", "user", (Loss("a", "RANK_CRASH"), Loss("b", "RANK_CRASH", is_recent=False)))
    long_ago = Witness("z", "user", (Loss("a", "RANK_CRASH", is_recent=False),))
    assert group_crashes([here, anywhere, long_ago]) == {"a": [here]}


@pytest.mark.parametrize(
    ("node", "step", "seconds", "counts"),
    [("c", 9, 201, True), ("a", 9, 201, False), ("c", 5, 201, False), ("c", 9, 150, False)],
    ids=["cured", "still on the node", "only redoes steps", "too early to tell"],
)
def test_a_crash_counts_once_the_job_has_progressed_without_the_node(node, step, seconds, counts):
    hosts = Host(1, 1, "a", wanted_at=NOW, fault="RANK_CRASH", lost_at=at(100)), Host(2, 1, "b"), Host(3, 2, node)
    generations = live(1, (1, 2), ended_at=at(100), ended_step=5), live(2, (2, 3), live_at=at(110))
    assert has_progressed_without(History(hosts, generations, step), "a", at(110 + seconds)) == counts


def test_stored_failures_begin_and_end_quarantines(database, tmp_path):
    """Each review has a new monitor, as after a restart of the controller."""

    def review(seconds, health):
        nodes = (*three[:2], replace(three[2], devices=(DeviceStatus("npu", 0, health=health),)))
        shown = NodeMonitor(CordonStore(engine), jobs.term).refresh_cordons(Capacity(nodes), at(seconds)).nodes
        jobs.show_nodes(shown, at(seconds))
        rows = [row for node in Queries(engine, engine).nodes() for row in penalty_rows(node)]
        return [(row["node"], row["penalty"], row["jobs"], row["until"]) for row in rows]

    def commit(**changes):
        before = jobs.load("j")
        jobs.commit(before, Decision(replace(before.snapshot.job, **changes), None, hosts), NOW)

    databases = Databases(tmp_path, database)
    engine = databases.engine
    jobs = JobStore(engine, new_term(engine, "test", NOW))
    three = capacity(a=1, b=1, c=1).nodes
    hosts = Host(1, 1, "a", fault=MISCOMPUTES, lost_at=NOW), Host(2, 1, "b", fault=UNREACHABLE, lost_at=NOW)
    RequestStore(engine).submit("j", spec(), NOW)
    commit(exclusions=(Exclusion("disk", ("a",), NOW, Reason("full")),))
    assert review(1, "failed") == [
        ("node-a", "quarantine", "j", "uncordoned"),
        ("node-a", "exclusion", "j", at(600)),
        ("node-b", "quarantine", None, at(3601)),
        ("node-c", "quarantine", None, at(301)),
    ]
    suspicions = Suspicion("audit", ("a",), 0, 9, "blamed"), *[Suspicion("audit", ("c",), 9, 9)] * 3
    commit(exclusions=(), suspicions=suspicions)
    assert review(4000, "unknown") == [("node-c", "quarantine", None, at(4300))]
    assert review(4300, "warning") == []
    databases.close()


def test_a_lasting_alarm_closes_a_node_only_if_another_can_replace_it_and_no_operator_objects(tmp_path):
    def list_closed(seconds, unplugged):
        nodes = [
            replace(each, devices=(DeviceStatus("npu", 0, is_schedulable=each.id not in unplugged),)) for each in TWO
        ]
        shown = monitor.refresh_cordons(Capacity((*nodes, *capacity(head=4).nodes)), at(seconds)).nodes
        return "".join(node.id for node in shown if node.closed)

    databases = Databases(tmp_path, None)
    term = new_term(databases.engine, "test", NOW)
    store = CordonStore(databases.engine)
    JobStore(databases.engine, term).show_nodes(TWO, NOW)
    monitor = NodeMonitor(store, term)
    assert [list_closed(seconds, "ab") for seconds in (0, 30)] == ["", ""]
    assert [list_closed(seconds, "a") for seconds in (60, 71, 82, 4000)] == ["", "", "a", "a"]
    store.open("node-a", at(4001))
    assert [list_closed(seconds, "a") for seconds in (4020, 9000)] == ["", ""]
    databases.close()


def test_last_node_is_never_quarantined(database: str | None, tmp_path: object) -> None:
    databases = Databases(tmp_path, database)  # type: ignore[arg-type]
    term = new_term(databases.engine, "test", NOW)
    store = CordonStore(databases.engine)
    JobStore(databases.engine, term).show_nodes(TWO, NOW)
    warden = NodeMonitor(store, term)
    nodes = Capacity(TWO)

    def measured(number: int, node: str, health: Health) -> Reporting:
        from msgspec.structs import replace as changed

        there = report(number)
        return Reporting(changed(there.report, node=node, health=health))

    bad = Health(0.1, 0.004, 0.01, 0.001)
    assert not any(node.closed for node in warden.refresh_cordons(nodes, NOW).nodes)
    warden.record_health_checks("j1", Seen({1: measured(1, "a", WELL), 2: measured(2, "b", bad)}))
    assert not any(node.closed for node in warden.refresh_cordons(nodes, at(11)).nodes), "once may be chance"
    warden.record_health_checks("j1", Seen({3: measured(3, "a", WELL), 4: measured(4, "b", bad)}))
    assert [bool(node.closed) for node in warden.refresh_cordons(nodes, at(22)).nodes] == [False, True]
    warden.record_health_checks("j2", Seen({1: measured(1, "a", Health(0, 0, 0, 0, "it computes wrong"))}))
    assert [bool(node.closed) for node in warden.refresh_cordons(nodes, at(33)).nodes] == [False, True], (
        "somebody must work"
    )
    store.open("node-b", at(34))
    assert not any(node.closed for node in warden.refresh_cordons(nodes, at(35)).nodes)
    databases.close()


def test_a_device_that_a_host_refuses_quarantines_its_node_before_the_next_poll(tmp_path):
    databases = Databases(tmp_path, None)
    term = new_term(databases.engine, "test", NOW)
    store = CordonStore(databases.engine)
    JobStore(databases.engine, term).show_nodes(TWO, NOW)
    monitor = NodeMonitor(store, term)
    monitor.refresh_cordons(Capacity(TWO), NOW)
    fault = Reason.of("device_failed", device="NPU 3", why="Critical")
    failure = Failure("storage", Reason.of("heard_start_failed", why=Reason.of("refused_node", why=fault)), "", 0)
    refused = msgspec.structs.replace(report(1).report, node="a", rank=RankReport(failure=failure), health=None)
    from_a_rank = msgspec.structs.replace(refused, node="b", health=WELL)
    seen = Seen({1: Reporting(refused), 2: Reporting(from_a_rank)})
    monitor.record_health_checks("job", seen)
    assert [fault in node.closed for node in monitor.refresh_cordons(Capacity(TWO), at(1)).nodes] == [True, False]
    store.open("node-a", at(2))
    monitor.record_health_checks("job", seen)
    assert not any(node.closed for node in monitor.refresh_cordons(Capacity(TWO), at(20)).nodes)
    databases.close()


def test_node_requests_replace_each_other(database: str | None, tmp_path: object) -> None:
    databases = Databases(tmp_path, database)  # type: ignore[arg-type]
    store = CordonStore(databases.engine)
    same = replace(TWO[0], id="ax"), replace(TWO[0], id="ay"), TWO[1]
    JobStore(databases.engine, new_term(databases.engine, "test", NOW)).show_nodes(same, NOW)
    store.close("ax", "first", NOW)
    store.close("ax", "second", NOW, at(60), is_left=True)
    assert [(item.kind, item.why, item.by) for item in store.list_active()] == [(DRAIN, "second", at(60))]
    store.open("ax", NOW)
    assert store.list_active() == ()
    with pytest.raises(NotFound):
        store.close("c", "", NOW)
    for several in ("node-a", "a"):
        with pytest.raises(Conflict):
            store.close(several, "", NOW)
    databases.close()
