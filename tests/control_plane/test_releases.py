"""Jobs on clusters whose nodes have different releases. The fake cluster refuses every plan that mixes releases."""

from dataclasses import replace

import pytest

from service.control.state.observation import Node
from service.control.state.workers import WorkerGroup
from service.labels import GROUP_LABEL
from service.store.job_state.requests import RequestStore
from service.store.resources.cordons import CordonStore
from tests.control_plane.shared_cluster import shared_cluster
from tests.support.messages import has_code
from workers.common.release import RELEASE
from workers.common.release import UNREPORTED_RELEASE as OLD
from workers.common.spec.model import Layout

pytestmark = pytest.mark.slow
SAMPLED = pytest.mark.sample(3, group="releases")
SCRIPT = {"script": ["train.py"], "program": "", "shard_batch": 1, "steps": None}


def install(cluster, *, is_polled=True, **releases):
    cluster.world.installed |= releases
    if is_polled:
        cluster.world.poll_releases()


def drain(cluster, node):
    CordonStore(cluster.engine).close(node, "", cluster.now, is_left=True)


def uncordon(cluster, node):
    CordonStore(cluster.engine).open(node, cluster.now)


def kill_last_rank(cluster):
    cluster.world.kill_rank(cluster.world.launched[-1])


def reach_nodes(cluster, job, nodes):
    cluster.until(lambda: cluster.nodes_of(job) == nodes and cluster.trains(job) == len(nodes))


def start_on_old_nodes(cluster, *ranks, old, **changes):
    """Run a job on the `old` nodes, and then add the others, which have this release."""
    added = {name: cluster.world.nodes.pop(name) for name in cluster.world.nodes.keys() - set(old)}
    install(cluster, **dict.fromkeys(old, OLD))
    cluster.submit("job", *ranks, **changes)
    cluster.reach(job=ranks[0])
    cluster.advance(3)
    cluster.world.nodes |= added
    cluster.world.poll_releases()


def assert_moved_once(cluster, *, failures=()):
    assert cluster.row("job").rank_release == RELEASE
    assert cluster.codes("job", "UPGRADED") == ["release_changed"]
    assert [outcome for outcome in cluster.outcomes("job") if outcome != "RESCALE"] == list(failures)
    assert cluster.count_redone() == 0
    assert cluster.stays_constant(turns=4)


@SAMPLED
def test_a_job_stays_on_its_release_while_that_has_capacity_and_then_moves():
    with shared_cluster(a=8, b=3) as cluster:
        start_on_old_nodes(cluster, 2, 1, 4, old="b", scaling={"patience": 3600})
        kill_last_rank(cluster)
        cluster.until(lambda: len(cluster.world.launched) == 3)
        RequestStore(cluster.engine).scale("job", 3, cluster.now)
        reach_nodes(cluster, "job", "bbb")
        cluster.check_in_place("job")

        RequestStore(cluster.engine).scale("job", 4, cluster.now)
        reach_nodes(cluster, "job", "aaaa")
        assert_moved_once(cluster, failures=["RANK_CRASH"])
        assert not cluster.codes("job", "JOIN_FAILED")


def test_a_rolling_upgrade_shrinks_a_job_until_the_upgraded_nodes_have_more_capacity():
    with shared_cluster(a=2, b=2, c=2) as cluster:
        start_on_old_nodes(cluster, 6, 1, old="abc")
        for node, remaining in (("a", "bbcc"), ("b", "aabb")):
            drain(cluster, node)
            cluster.until(lambda node=node: node not in cluster.nodes_of("job"))
            install(cluster, **{node: RELEASE})
            uncordon(cluster, node)
            reach_nodes(cluster, "job", remaining)
            assert cluster.stays_constant(turns=3)
        assert_moved_once(cluster)
        install(cluster, c=RELEASE)
        cluster.reach(job=6)


def test_a_job_that_fits_neither_release_names_the_nodes_to_upgrade():
    with shared_cluster(a=2, b=2) as cluster:
        start_on_old_nodes(cluster, 4, old="ab")
        drain(cluster, "a")
        cluster.reach(job=0)
        install(cluster, a=RELEASE)
        uncordon(cluster, "a")
        assert cluster.stays_constant(turns=4)
        assert has_code(cluster.row("job").reason, "held_by_upgrade", release=RELEASE, nodes="node-b")
        install(cluster, b=RELEASE)
        cluster.reach(job=4)
        assert_moved_once(cluster)


@SAMPLED
def test_a_job_does_not_move_to_where_it_could_not_start():
    with shared_cluster(a=3, b=2) as cluster:
        start_on_old_nodes(cluster, 2, 1, 4, old="b", scaling={"patience": 3600})
        RequestStore(cluster.engine).scale("job", 4, cluster.now)
        assert cluster.stays_constant(turns=4, seconds=1.1)
        assert cluster.trains("job") == 2


@pytest.mark.sample(1)
@pytest.mark.parametrize("layout", [{}, {"tensor": 2}], ids=["data parallel", "tensor parallel"])
def test_a_replacement_on_a_node_that_was_upgraded_in_place_moves_the_job(layout):
    with shared_cluster(a=4) as cluster:
        start_on_old_nodes(cluster, 4, 2, old="a", layout=layout)
        install(cluster, a=RELEASE, is_polled=False)
        kill_last_rank(cluster)
        cluster.until(lambda: cluster.codes("job", "JOIN_FAILED"))
        cluster.world.poll_releases()
        cluster.until(lambda: cluster.row("job").rank_release == RELEASE and cluster.trains("job") == 4)
        assert_moved_once(cluster, failures=["RANK_CRASH"])


@SAMPLED
def test_an_upgrade_in_place_alone_changes_nothing_but_a_new_layout_restarts_the_job():
    with shared_cluster(a=2) as cluster:
        start_on_old_nodes(cluster, 2, 1, old="a")
        install(cluster, a=RELEASE)
        cluster.restart_controller()
        assert cluster.stays_constant(turns=4)
        assert cluster.trains("job") == 2
        RequestStore(cluster.engine).set_layout("job", Layout(tensor=2), cluster.now)
        cluster.until(lambda: cluster.row("job").rank_release == RELEASE and cluster.trains("job") == 2)
        assert_moved_once(cluster)


@pytest.mark.parametrize("changes", [{}, SCRIPT], ids=["program", "script"])
def test_a_first_start_on_nodes_of_unknown_releases_uses_no_retry(changes):
    with shared_cluster(a=1, b=1, c=1) as cluster:
        install(cluster, a=OLD, is_polled=False)
        cluster.submit("job", 2, budgets={"STARTUP": 0, "RANK_CRASH": 0}, **changes)
        cluster.until(lambda: cluster.codes("job", "DRAINING") == ["launch_mixes_releases"])
        cluster.world.poll_releases()
        cluster.until(lambda: cluster.row("job").rank_release == RELEASE)
        assert cluster.nodes_of("job") == "bc"


@SAMPLED
def test_a_job_starts_on_the_newest_release_and_never_returns_to_an_older_one():
    with shared_cluster(a=2, b=2) as cluster:
        install(cluster, a=RELEASE, b="0.100.0")
        cluster.submit("job", 2)
        reach_nodes(cluster, "job", "bb")
        cluster.world.nodes["a"] = replace(cluster.world.nodes["a"], release="")
        drain(cluster, "b")
        cluster.until(lambda: "launch_on_older_release" in cluster.codes("job", "DRAINING"))
        cluster.world.poll_releases()
        cluster.reach(job=0)
        assert cluster.stays_constant(turns=4)
        assert has_code(cluster.row("job").reason, "held_by_upgrade", nodes="node-a")


@SAMPLED
def test_only_one_of_two_jobs_moves_if_the_other_can_grow_in_its_place():
    with shared_cluster(a=2, b=2) as cluster:
        upgraded = cluster.world.nodes.pop("a")
        install(cluster, b=OLD)
        for job in ("one", "two"):
            cluster.submit(job, 2, 1)
        cluster.reach(one=1, two=1)
        cluster.world.nodes["a"] = upgraded
        cluster.world.poll_releases()
        cluster.reach(one=2, two=2)
        assert sorted(len(cluster.codes(job, "DRAINING")) for job in cluster.jobs) == [0, 1]


@SAMPLED
def test_a_job_of_an_old_release_does_not_keep_requesting_workers_that_it_cannot_use():
    with shared_cluster(a=2) as cluster:
        cluster.enable_autoscaling(WorkerGroup("cpu", {"CPU": 1}, max_workers=6))
        install(cluster, a=OLD)
        cluster.submit("job", 2, 2, 3, scaling={"patience": 3600})
        cluster.reach(job=2)
        cluster.world.nodes["A"] = Node("A", "node-A", {"CPU": 1}, is_alive=False, labels={GROUP_LABEL: "cpu"})
        cluster.world.poll_releases()
        RequestStore(cluster.engine).scale("job", 3, cluster.now)
        cluster.advance(6)
        assert not cluster.autoscaler.launched
