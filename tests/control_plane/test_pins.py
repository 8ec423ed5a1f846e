"""Pinned rank counts on clusters and quotas that are too small for them, through the real reconciler."""

import pytest

from service.control.state.workers import WorkerGroup
from service.store.job_state.requests import RequestStore
from tests.control_plane.shared_cluster import shared_cluster
from tests.support.messages import has_code
from workers.common.spec.model import Layout

pytestmark = pytest.mark.slow


def submit_pinned(cluster, ranks, user="user", **changes):
    cluster.submit("job", **{"initial": 1, "most": 8} | changes)
    RequestStore(cluster.engine).scale("job", ranks, cluster.now, user)


@pytest.mark.parametrize("policy", ["elastic", "fifo"])
def test_a_job_pinned_above_the_cluster_resumes_and_grows_when_a_node_joins(policy):
    with shared_cluster(a=2, b=4) as cluster:
        cluster.configure(policy=policy)
        joining = cluster.world.nodes.pop("b")
        submit_pinned(cluster, 4)
        cluster.reach(job=2)
        for is_paused, ranks in ((True, 0), (False, 2)):
            RequestStore(cluster.engine).pause("job", is_paused, cluster.now)
            cluster.reach(job=ranks)
        cluster.world.nodes["b"] = joining
        cluster.reach(job=4)
        assert cluster.stays_constant(turns=5)


def test_a_pin_above_the_cluster_does_not_hold_a_layout_change():
    with shared_cluster(a=2) as cluster:
        submit_pinned(cluster, 4, initial=2)
        cluster.reach(job=2)
        RequestStore(cluster.engine).set_layout("job", Layout(tensor=2), cluster.now)
        cluster.until(lambda: cluster.row("job").layout["tensor"] == 2 and cluster.trains("job") == 2)


def test_a_pinned_job_follows_the_maximum_of_node_autoscaling():
    with shared_cluster(head=0) as cluster:
        cluster.enable_autoscaling(WorkerGroup("cpu", {"CPU": 2}, max_workers=2))
        submit_pinned(cluster, 6)
        for workers in (2, 1, 0, 2):
            cluster.set_bounds(most=workers)
            cluster.reach(job=2 * workers)


def test_a_job_that_waits_for_an_operators_pin_names_it():
    with shared_cluster(a=2) as cluster:
        submit_pinned(cluster, 3, user=None)
        cluster.until(lambda: has_code(cluster.row("job").reason, "scale_pin_unmet", job="job"))
        RequestStore(cluster.engine).scale("job", None, cluster.now)
        cluster.until(lambda: cluster.trains("job"))


@pytest.mark.parametrize("policy", ["elastic", "fifo"])
def test_a_pin_beyond_a_lowered_quota_is_shrunk_before_any_job_is_suspended(policy):
    with shared_cluster(a=4) as cluster:
        cluster.configure(policy=policy)
        cluster.add_team("default", quota={"CPU": 4})
        submit_pinned(cluster, 3)
        cluster.submit("teammate")
        cluster.reach(job=3, teammate=1)
        cluster.submit("queued")
        assert cluster.stays_constant(turns=3), "a pin within the quota holds"
        cluster.cancel("queued")
        for team in ("default", "other"):
            cluster.add_team(team, quota={"CPU": 2})
        cluster.submit("owner", 2, team="other")
        cluster.reach(job=1, teammate=1, owner=2)
        assert cluster.stays_constant(turns=5)
        cluster.cancel("owner")
        cluster.reach(job=3, teammate=1)
        cluster.add_team("default", limits={"CPU": 3})
        cluster.reach(job=2, teammate=1)
        assert cluster.codes("job", "SUSPENDED") == cluster.codes("teammate", "SUSPENDED") == []
        assert cluster.count_redone() == 0
