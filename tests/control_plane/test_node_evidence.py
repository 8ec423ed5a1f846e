"""A node is closed only on evidence against that node: the real reconciler, on the fake cluster."""

from datetime import timedelta

import pytest

from service.control.state.observation import Node
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from service.store.resources.cordons import CordonStore
from tests.control_plane.buggy_jobs import (
    ALARMS,
    DAY,
    HOUR,
    MINUTE,
    buggy_jobs,
    crash,
    fail_audit,
    list_closed,
    list_ranks,
    passing_alarms,
    set_device,
)
from tests.control_plane.shared_cluster import shared_cluster
from tests.control_plane.simulation import databases, run_schedule
from tests.support.messages import has_code

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("bug", "interval", "nodes"), [("crash", 5, 3), ("audit", 3 * DAY, 10), ("slowness", 5 * HOUR, 10)]
)
def test_a_fault_that_follows_a_job_leaves_no_node_closed(bug, interval, nodes):
    with databases() as folder:
        run_schedule(folder, 0, lambda run: buggy_jobs(run, bug, interval, nodes))  # raises Broken


def test_the_penalties_for_an_alarm_end_with_it():
    with databases() as folder:
        run_schedule(folder, 0, lambda run: passing_alarms(run, tuple(ALARMS)))  # raises Broken


def test_a_long_job_without_retries_survives_a_broken_node_every_week():
    with shared_cluster(**dict.fromkeys("abcdefgh", 1)) as cluster:
        cluster.submit("job", 3, audit=0.1, budgets={"CORRUPTION": 0})
        cluster.reach(job=3)
        broken = set()
        for _ in range(5):
            cluster.advance(2, 3.5 * DAY)
            broken.add(cluster.nodes_of("job")[0])
            for kind in ("audit", "first"):
                if hosts := [host for host in list_ranks(cluster, "job") if host.order.node in broken]:
                    fail_audit(cluster, hosts[0], kind)
                    cluster.reach(job=3)
            cluster.until(lambda: list_closed(cluster) == broken)


def test_a_buggy_job_in_a_small_cluster_fails_instead_of_waiting_for_the_nodes_that_it_blamed():
    with shared_cluster(a=1, b=1, c=1, d=1) as cluster:
        cluster.submit("job", 3, audit=0.1, budgets={"CORRUPTION": 1})
        for _ in range(4):
            cluster.reach(job=3)
            cluster.advance(1, 25 * MINUTE)
            fail_audit(cluster, list_ranks(cluster, "job")[1])
        cluster.until(lambda: cluster.phases["job"] == "FAILED" and not list_closed(cluster))
        assert has_code(cluster.row("job").reason, "fault_follows_job")


def test_a_pause_and_an_uncordon_do_not_restore_the_limit():
    with shared_cluster(a=1, b=1, c=1) as cluster:
        cluster.submit("job", 2, audit=0.1, budgets={"CORRUPTION": 0})
        for _ in range(5):
            RequestStore(cluster.engine).pause("job", False, cluster.now)
            cluster.reach(job=2)
            cluster.advance(1, 5 * HOUR)
            fail_audit(cluster, list_ranks(cluster, "job")[0])
            cluster.advance()
            RequestStore(cluster.engine).pause("job", True, cluster.now)
            cluster.advance(3)
            CordonStore(cluster.engine).open("a", cluster.now)
        assert cluster.phases["job"] == "FAILED"


def test_resubmissions_share_the_limit_of_their_user():
    with shared_cluster(**dict.fromkeys("abcdefg", 1)) as cluster:
        counts = []
        for job, owner in zip("vwxyz", ["ann"] * 4 + ["bob"], strict=True):
            cluster.submit(job, 2, audit=0.1, owner=owner)
            cluster.reach(**{job: 2})
            fail_audit(cluster, list_ranks(cluster, job)[0])
            cluster.advance(2)
            cluster.cancel(job)
            counts.append(len(list_closed(cluster)))
        assert counts == [1, 2, 3, 3, 4]


def test_a_node_that_crashes_every_rank_is_quarantined_until_a_crash_follows_its_job():
    def crash_on_bad_node():
        for host in cluster.world.hosts.values():
            if host.order.node == "a" and host.is_well:
                crash(host)
        return list_closed(cluster)

    with shared_cluster(a=1, b=4) as cluster:
        for job in "wxyz":
            cluster.submit(job)
            cluster.until(lambda job=job: crash_on_bad_node() or cluster.trains(job) or cluster.outcomes(job)[1:])
            cluster.advance(2, 6)
        cluster.until(crash_on_bad_node)
        assert (list_closed(cluster), [cluster.nodes_of(job) for job in "xyz"]) == ({"a"}, ["b"] * 3)
        crash(list_ranks(cluster, "x")[0])
        cluster.until(lambda: not list_closed(cluster))


def test_penalties_are_listed_without_the_details_of_other_teams():
    def list_penalties(teams):
        nodes = Queries(cluster.engine, cluster.engine).nodes(teams)
        return {(node["id"], each["kind"]): each for node in nodes for each in node["penalties"]}

    with shared_cluster(**{name: Node(name, name, {"CPU": 1, "NPU": 1}) for name in "abcd"}) as cluster:
        cluster.submit("secret", 2, audit=0.1)
        cluster.reach(secret=2)
        set_device(cluster, "d", health="failed")
        fail_audit(cluster, list_ranks(cluster, "secret")[0])
        cluster.advance(2, 0)
        own = list_penalties(["default"])
        assert {key: (each["jobs"], each["until"], each["reason_parts"]["kind"]) for key, each in own.items()} == {
            ("a", "quarantine"): (["secret"], None, "miscomputing_node"),
            ("a", "exclusion"): (["secret"], cluster.now + timedelta(hours=1), "corruption_permanent"),
            ("d", "quarantine"): ([], cluster.now + timedelta(minutes=5), "device_failed"),
        }
        others = list_penalties(["red"])
        assert (list_penalties(None), others.keys()) == (own, own.keys())
        assert others["a", "exclusion"]["reason_parts"]["kind"] == "excluded_by_other_team"
        assert "secret" not in str(Queries(cluster.engine, cluster.engine).nodes(["red"]))
