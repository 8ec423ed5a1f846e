"""Node exclusion by the real reconciler, on the fake cluster."""

from dataclasses import replace

import pytest

from service.control.state.observation import Node
from service.store.job_state.requests import RequestStore
from service.store.resources.cordons import CordonStore
from tests.control_plane.bad_nodes import EVIDENCE, NO_RETRIES, bad_nodes, list_exclusions
from tests.control_plane.shared_cluster import shared_cluster
from tests.control_plane.simulation import databases, run_schedule
from tests.support.messages import has_code
from workers.common.messages.reason import Reason, kind_of, kinds_in
from workers.common.release import UNREPORTED_RELEASE
from workers.common.wire.devices import KERNEL_TARGET_VARIABLE, DeviceStatus
from workers.common.wire.reports import Failure, Health

pytestmark = pytest.mark.slow


def list_named(cluster):
    return [text.parts["values"]["nodes"] for text in list_exclusions(cluster, "job")]


def get_reason(cluster):
    row = cluster.row("job")
    return Reason(row.reason, row.reason_parts)


@pytest.mark.parametrize("fault", EVIDENCE)
def test_a_job_without_retries_leaves_a_bad_node_twice(fault):
    with databases() as folder:
        run_schedule(folder, 0, lambda run: bad_nodes(run, [fault]))  # raises Broken


@pytest.mark.parametrize(
    ("nodes", "ranks", "bad", "used"),
    [
        ({"a": 1, "b": 1, "c": 1}, 3, "a", "bc"),
        ({"a": 4, "b": 1, "c": 1}, 6, "a", "bc"),
        ({"a": 1, "b": 2}, 3, "a", "bb"),
        ({"a": 1, "b": 1, "c": 1}, 2, "a", "bc"),
        ({"a": 1, "b": 1, "c": 1}, 2, "b", "ac"),
    ],
    ids=["rank 0", "most ranks", "two nodes", "tie with rank 0 wrong", "tie with rank 0 right"],
)
def test_the_majority_decides_the_probe(nodes, ranks, bad, used):
    with shared_cluster(**nodes) as cluster:
        cluster.world.bad = {bad: "probe"}
        cluster.submit("job", ranks, 2, budgets=NO_RETRIES)
        cluster.reach(job=2)
        row = cluster.row("job")
        assert (cluster.nodes_of("job"), row.probe) == (used, {"result": "same"})
        assert [each["nodes"] for each in row.exclusions] == [[bad]]


def test_a_tie_without_a_third_node_fails_and_names_both():
    with shared_cluster(a=2, b=1) as cluster:
        cluster.world.bad = {"a": "probe"}
        cluster.configure(policy="fifo")  # it spreads the ranks
        cluster.submit("job", 2, redundancy=1, budgets={"STARTUP": 1})
        cluster.until(lambda: cluster.phases.get("job") == "FAILED")
        assert has_code(get_reason(cluster), "probe_tied", nodes="node-a, node-b")
        assert cluster.row("job").probe == {}


def test_a_job_that_needs_the_bad_node_waits_until_it_is_uncordoned_or_the_exclusion_expires():
    with shared_cluster(a=1, b=1, c=1) as cluster:
        cluster.world.bad = {"b": "probe"}
        cluster.submit("job", 3, budgets=NO_RETRIES)
        cluster.until(lambda: has_code(get_reason(cluster), "node_excluded", nodes="node-b"))
        assert cluster.stays_constant(5, 600)
        cluster.advance(1, 600)
        cluster.until(lambda: list_named(cluster) == ["node-b"] * 2)
        cluster.world.bad = {}
        CordonStore(cluster.engine).open("node-b", cluster.now)
        cluster.reach(job=3)


def test_a_pause_ends_the_exclusions():
    with shared_cluster(a=1, b=1, c=1) as cluster:
        cluster.world.bad = {"b": "probe"}
        cluster.submit("job", 3, 2)
        cluster.reach(job=2)
        cluster.world.bad = {}
        RequestStore(cluster.engine).pause("job", True, cluster.now)
        cluster.until(lambda: not cluster.row("job").exclusions)
        RequestStore(cluster.engine).pause("job", False, cluster.now)
        cluster.reach(job=3)


def test_a_fault_that_follows_the_job_spends_its_retries():
    with shared_cluster(**dict.fromkeys("abcdef", 1)) as cluster:
        cluster.submit("job", budgets={"STARTUP": 1})
        cluster.reach(job=1)
        cluster.world.bad = dict.fromkeys("abcdef", "probe")
        cluster.world.kill_rank(min(cluster.world.hosts))
        cluster.until(lambda: cluster.phases["job"] == "FAILED")
        assert (len(list_named(cluster)), cluster.outcomes("job").count("STARTUP")) == (3, 3 + 2)
        assert has_code(get_reason(cluster), "all_refused")


def test_all_nodes_of_a_release_without_a_feature_are_excluded_until_their_upgrade():
    with shared_cluster(a=2, b=2, c=1) as cluster:
        world = cluster.world
        world.bad = dict.fromkeys("ab", "feature")
        world.installed = dict.fromkeys("ab", UNREPORTED_RELEASE)
        world.poll_releases()
        cluster.submit("job", 4, 1, shuffle=False, budgets=NO_RETRIES)
        cluster.reach(job=1)
        assert list_named(cluster) == ["node-a, node-b"]
        world.bad = {}
        world.installed = {}
        world.poll_releases()
        cluster.reach(job=4)


@pytest.mark.parametrize(("folder", "used"), [("/scratch", "b"), (None, "a")], ids=["scratch", "storage"])
def test_a_rank_that_fails_on_a_full_disk_moves_unless_all_nodes_share_the_disk(folder, used):
    with shared_cluster(a=1, b=1) as cluster:
        cluster.submit("job")
        cluster.reach(job=1)
        [host] = cluster.world.hosts.values()
        full = Reason.of("disk_full", folder=folder or f"{host.order.work.storage}/jobs")
        host.update_report(failure=Failure("storage", Reason.of("failed_on_disk", cause=full, why="OSError"), "", 1))
        cluster.until(lambda: cluster.outcomes("job"))
        cluster.reach(job=1)
        assert cluster.nodes_of("job") == used


@pytest.mark.parametrize(("code", "used"), [("s3_denied", "b"), ("s3_failed", "a")])
def test_a_node_is_excluded_if_the_store_denies_it_access_but_not_for_an_outage(code, used):
    with shared_cluster(a=1, b=1) as cluster:
        cluster.submit("job")
        cluster.reach(job=1)
        [host] = cluster.world.hosts.values()
        why = Reason.of(code, url="s3://bucket/nonce", why="an error")
        host.health = Health(1, 1, 1, 0, apart=why)
        host.update_report(failure=Failure("storage", Reason.of("refused_node", why=why), "", 0))
        cluster.until(lambda: cluster.outcomes("job"))
        cluster.reach(job=1)
        assert cluster.nodes_of("job") == used


NOT_BUILT = Reason.of("kernels_not_built", path="avx2.so")
WRONG_TARGET = Reason.of("kernel_target_unsupported", target="aarch64", targets="avx2")


def fail_first_rank(cluster, why, **spec):
    cluster.submit("job", **spec)
    cluster.reach(job=1)
    [host] = cluster.world.hosts.values()
    host.update_report(failure=Failure("storage", why, "", 0))
    cluster.until(lambda: cluster.outcomes("job"))


@pytest.mark.parametrize("why", [NOT_BUILT, WRONG_TARGET], ids=kind_of)
def test_a_job_without_retries_leaves_a_misconfigured_node(why):
    with shared_cluster(a=1, b=1) as cluster:
        fail_first_rank(cluster, why, budgets=NO_RETRIES)
        cluster.reach(job=1)
        assert (cluster.nodes_of("job"), list_named(cluster)) == ("b", ["node-a"])


@pytest.mark.parametrize(
    ("nodes", "why", "environment"),
    [({"a": 1}, NOT_BUILT, {}), ({"a": 1, "b": 1}, WRONG_TARGET, {KERNEL_TARGET_VARIABLE: "aarch64"})],
    ids=["only node", "own target"],
)
def test_a_misconfiguration_that_no_other_node_avoids_fails_the_job_at_once(nodes, why, environment):
    with shared_cluster(**nodes) as cluster:
        fail_first_rank(cluster, why, environment=environment)
        cluster.until(lambda: cluster.row("job").phase != "DRAINING")
        assert (cluster.row("job").phase, cluster.outcomes("job"), list_named(cluster)) == ("FAILED", ["STARTUP"], [])
        assert kind_of(why) in kinds_in(get_reason(cluster))


def test_the_status_names_a_ranks_storage_error_although_the_others_report_a_delay():
    with shared_cluster(a=2) as cluster:
        cluster.submit("job", 2)
        cluster.reach(job=2)
        first, second = cluster.world.hosts.values()
        first.update_report(trouble=Reason.of("checkpoints_delayed", why=Reason.of("storage_slow")))
        second.update_report(trouble=Reason.of("s3_denied", url="s3://bucket/shard", why="403"))
        cluster.until(lambda: has_code(cluster.row("job").trouble or "", "s3_denied"))


def test_an_exclusion_ends_when_the_other_nodes_are_lost():
    with shared_cluster(a=1, b=1) as cluster:
        cluster.world.bad = {"a": "disk"}
        cluster.submit("job", budgets=NO_RETRIES | {"NODE_LOST": 1})
        cluster.reach(job=1)
        cluster.world.bad = {}
        cluster.world.lose_node("b")
        cluster.until(lambda: cluster.nodes_of("job") == "a")


@pytest.mark.parametrize(
    ("least", "used"), [(1, "ab"), (2, "bb")], ids=["the other rank trains on", "all save and move"]
)
def test_a_rank_leaves_a_failed_device_at_once(least, used):
    nodes = {name: Node(name, name, {"CPU": 2, "NPU": 2}) for name in "ab"}
    with shared_cluster(**nodes) as cluster:
        cluster.submit("job", 2, least, resources={"npu": 1}, budgets=NO_RETRIES | {"RANK_CRASH": 0})
        cluster.reach(job=2)
        for index, host in enumerate(cluster.world.hosts.values()):
            host.devices = (index,)
        sound, failed = cluster.world.hosts.values()
        devices = DeviceStatus("npu", 0, health="ok"), DeviceStatus("npu", 1, health="failed")
        cluster.world.nodes["a"] = replace(nodes["a"], devices=devices)
        cluster.until(lambda: failed.is_dead)
        cluster.reach(job=2)
        assert (cluster.count_redone(), cluster.nodes_of("job"), sound.is_well) == (0, used, least == 1)


@pytest.mark.parametrize("layout", [{}, {"stages": 2}, {"tensor": 2}], ids=str)
def test_a_straggler_is_replaced_within_two_minutes(layout):
    with shared_cluster(**dict.fromkeys("abcde", 1)) as cluster:
        cluster.submit("job", 4, layout=layout)
        cluster.reach(job=4)
        cluster.world.bad = {"b": "straggler"}
        began = cluster.now
        assert cluster.stays_constant(11, 5)
        cluster.until(lambda: cluster.nodes_of("job") == "acde" and cluster.trains("job"))
        assert (cluster.now - began).total_seconds() < 120
        assert (cluster.outcomes("job"), cluster.count_redone()) == (["RESCALE"], 0)


def test_four_stragglers_are_replaced_at_once():
    with shared_cluster(**dict.fromkeys("abcdefghijklm", 1)) as cluster:
        cluster.submit("job", 9)
        cluster.reach(job=9)
        slow = cluster.nodes_of("job")[:4]
        cluster.world.bad = dict.fromkeys(slow, "straggler")
        assert cluster.stays_constant(11, 5)
        cluster.until(lambda: not set(slow) & set(cluster.nodes_of("job")) and cluster.trains("job"))
        assert cluster.outcomes("job") == ["RESCALE"]


@pytest.mark.parametrize(
    ("slow", "other_ranks", "steps"),
    [("abcd", 0, 1_000_000), ("b", 1, 1_000_000), ("b", 0, 60)],
    ids=["uniformly slow", "no free capacity", "nearly finished"],
)
def test_nobody_is_evicted(slow, other_ranks, steps):
    with shared_cluster(**dict.fromkeys("abcd", 1)) as cluster:
        cluster.submit("job", 3, 1, steps=steps, priority="high")
        cluster.reach(job=3)
        if other_ranks:
            cluster.submit("other", other_ranks, priority="low")
            cluster.reach(other=other_ranks)
        cluster.world.bad = dict.fromkeys(slow, "straggler")
        assert cluster.stays_constant(15, 20)
        assert list_named(cluster) == []


def test_a_node_that_is_slow_only_at_times_stays():
    with shared_cluster(**dict.fromkeys("abcd", 1)) as cluster:
        cluster.submit("job", 3)
        cluster.reach(job=3)
        for bad in ({"b": "straggler"}, {}) * 3:
            cluster.world.bad = bad
            assert cluster.stays_constant(8, 5)


@pytest.mark.parametrize("others", ["prefetching", ""], ids=["all read slowly", "only one reads slowly, ahead"])
def test_waiting_for_samples_alone_makes_no_straggler(others):
    """In an input-bound job, only the last rank waits. The others read ahead during the all-reduce."""
    with shared_cluster(**dict.fromkeys("abcd", 1)) as cluster:
        cluster.submit("job", 3)
        cluster.reach(job=3)
        cluster.world.bad = dict.fromkeys("abcd", others) | {"b": "straggler" if others else "prefetching"}
        assert cluster.stays_constant(8, 20)
