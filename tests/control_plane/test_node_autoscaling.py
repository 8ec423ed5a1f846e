"""Node autoscaling with the real reconciler and database, and a fake autoscaler."""

from contextlib import contextmanager
from dataclasses import replace

import pytest

from service.control.provisioning.awaiting import WORKER_TIMEOUT
from service.control.provisioning.backoff import FIRST_PAUSE, PROBATION
from service.control.scheduling.shortage import SMALL_CLUSTER_CODES
from service.control.state.workers import WorkerGroup, WorkerRequest
from service.errors import Conflict
from service.store import tables as t
from service.store.resources.autoscaling import AutoscalingStore
from service.store.resources.cordons import CordonStore
from service.store.resources.teams import TeamStore
from tests.control_plane.shared_cluster import shared_cluster
from tests.support.messages import has_code

pytestmark = pytest.mark.slow
NO_RETRIES = dict.fromkeys(("USER", "RANK_CRASH", "HANG", "STARTUP", "NODE_LOST", "PREEMPTED"), 0)


@contextmanager
def growing_cluster(most=4, **options):
    with shared_cluster(head=0) as cluster:
        cluster.enable_autoscaling(WorkerGroup("cpu", {"CPU": 2}, max_workers=most), **options)
        yield cluster


def test_the_cluster_returns_to_zero_with_a_new_leader_every_few_seconds():
    with growing_cluster(idle_timeout=2) as cluster:
        cluster.submit("job", 4, 1, steps=20, budgets=NO_RETRIES)
        for _ in range(20):
            cluster.advance(4)
            cluster.restart_controller()
            cluster.world.request = WorkerRequest()  # as if the old leader's last write had replaced it
            cluster.turn()
            if cluster.phases["job"] == "SUCCEEDED" and not cluster.count_workers():
                break
        assert (cluster.phases["job"], cluster.count_workers(), cluster.count_redone()) == ("SUCCEEDED", 0, 0)
        cluster.advance(2)
        assert (cluster.autoscaler.launched, cluster.world.request) == (["cpu", "cpu"], WorkerRequest())
        assert [row.id for row in cluster._select(t.nodes.select())] == ["head"]
        assert cluster._select(t.cordons.select()) == []


def test_an_instance_that_never_joins_is_reported_and_not_replaced_until_it_is_gone():
    with growing_cluster(join_timeout=60.0) as cluster:
        fake = cluster.autoscaler
        fake.never_joining = 2
        fake.can_terminate = False
        cluster.submit("job")
        cluster.advance(6, seconds=61)
        assert list(fake.instances) == ["i0"]
        assert has_code(cluster.row("job").reason, "worker_join_timeout", group="cpu", minutes="1")
        fake.can_terminate = True
        cluster.advance(2, seconds=61)
        cluster.reach(job=1)
        assert (list(fake.instances), AutoscalingStore(cluster.engine).load_inventory().timed_out) == (["i2"], ())


def test_instances_that_are_not_terminated_count_against_the_maximum():
    with growing_cluster(most=2) as cluster:
        cluster.submit("job")
        cluster.autoscaler.can_terminate = False
        for node in "AB":
            cluster.until(lambda node=node: cluster.world.alive(node))
            cluster.world.lose_node(node)
        cluster.advance(4)
        assert len(cluster.autoscaler.launched) == 2


def test_launches_back_off_while_every_new_worker_is_quarantined():
    def count_launches(turns, seconds=11.0):
        for _ in range(turns):
            cluster.advance(1, seconds)
            for _ in range(4):
                cluster.autoscaler.advance()
        return len(cluster.autoscaler.launched)

    with growing_cluster(most=1) as cluster:
        cluster.autoscaler.defective = 5
        cluster.submit("job")
        assert count_launches(10) == 3
        cluster.restart_controller()
        assert (count_launches(2), cluster.autoscaler.instances, cluster.world.launched) == (3, {}, [])
        assert has_code(cluster.row("job").reason, "worker_launches_paused", group="cpu", count=3, minutes=5)
        assert (count_launches(1, FIRST_PAUSE.total_seconds()), count_launches(4)) == (4, 4)
        assert count_launches(1, FIRST_PAUSE.total_seconds()) == 4, "the pause has doubled"
        cluster.set_bounds(most=1)
        assert count_launches(6) == 6, "a changed bound ends the pause"
        cluster.reach(job=1)
        assert AutoscalingStore(cluster.engine).load_status()[0].backoffs
        cluster.advance(1, PROBATION.total_seconds())
        assert not AutoscalingStore(cluster.engine).load_status()[0].backoffs


def test_a_job_leaves_its_only_worker_for_a_new_one_and_launches_back_off_if_those_are_bad_too():
    with growing_cluster(most=1, idle_timeout=0) as cluster:
        cluster.world.bad = dict.fromkeys("ABC", "disk")
        cluster.submit("job", budgets=NO_RETRIES)
        cluster.until(lambda: has_code(cluster.row("job").reason, "worker_launches_paused", count=3))
        cluster.advance(1, FIRST_PAUSE.total_seconds())
        cluster.reach(job=1)
        assert (cluster.nodes_of("job"), len(cluster.autoscaler.launched)) == ("D", 4)


def test_a_worker_that_fails_the_probe_is_replaced_and_released():
    with growing_cluster(most=3, idle_timeout=3600) as cluster:
        cluster.set_bounds(least=3)
        cluster.world.bad = {"B": "probe"}
        cluster.submit("job", 6, budgets=NO_RETRIES)
        cluster.reach(job=6)
        assert (cluster.nodes_of("job"), cluster.count_workers()) == ("AACCDD", 3)


def test_the_workers_of_a_renamed_group_are_drained_and_replaced():
    with growing_cluster(idle_timeout=3600) as cluster:
        cluster.submit("job", 2, budgets=NO_RETRIES)
        cluster.reach(job=2)
        cluster.enable_autoscaling(replace(cluster.provider.groups[0], name="renamed"))
        cluster.restart_controller()
        cluster.until(lambda: cluster.nodes_of("job") == "BB" and list(cluster.autoscaler.instances) == ["i1"])
        assert (cluster.autoscaler.launched, cluster.count_redone()) == (["cpu", "renamed"], 0)


def test_opportunistic_ranks_neither_buy_nor_keep_workers():
    with growing_cluster() as cluster:
        cluster.set_bounds(least=3)
        cluster.submit("job", 2, 1, 8, shards=24, scaling={"patience": 1}, budgets=NO_RETRIES)
        cluster.reach(job=6)
        cluster.advance(3, seconds=30)
        assert cluster.count_workers() == 3
        cluster.set_bounds()
        cluster.until(lambda: cluster.count_workers() == 1)
        cluster.reach(job=2)
        assert cluster.stays_constant(turns=5)
        cluster.check_in_place("job")
        assert (len(cluster.autoscaler.launched), cluster.count_redone()) == (3, 0)


def test_ranks_move_together_so_that_a_worker_can_be_released():
    with growing_cluster() as cluster:
        for name in "abcd":
            cluster.submit(name, shards=2, budgets=NO_RETRIES)
        cluster.reach(a=1, b=1, c=1, d=1)
        kept = {cluster.nodes_of(name): name for name in "abcd"}.values()
        cluster.cancel(*set("abcd") - set(kept))
        cluster.until(lambda: CordonStore(cluster.engine).list_active())
        with pytest.raises(Conflict, match="being released"):
            CordonStore(cluster.engine).open(CordonStore(cluster.engine).list_active()[0].node, cluster.now)
        cluster.until(lambda: cluster.count_workers() == 1)
        cluster.reach(**dict.fromkeys(kept, 1))
        for name in kept:
            cluster.check_in_place(name)
        assert (len(kept), len(cluster.autoscaler.launched), cluster.count_redone()) == (2, 2, 0)


def test_a_lowered_maximum_shrinks_and_then_stops_a_job_without_using_its_budget():
    with growing_cluster(idle_timeout=3600) as cluster:
        cluster.submit("job", 4, 2, budgets=NO_RETRIES)
        cluster.reach(job=4)
        for most, ranks in ((1, 2), (0, 0)):
            cluster.set_bounds(most=most)
            cluster.reach(job=ranks)
            cluster.until(lambda most=most: cluster.count_workers() == most)
        assert has_code(cluster.row("job").reason, "exceeds_max_workers", workers=0)
        cluster.set_bounds()
        cluster.reach(job=4)
        assert cluster.count_redone() == 0


def test_lost_and_drained_workers_are_replaced():
    with growing_cluster() as cluster:
        cluster.submit("job", 4, 2)
        cluster.reach(job=4)
        cluster.world.lose_node("A")
        CordonStore(cluster.engine).close("B", "", cluster.now, is_left=True)
        cluster.until(lambda: cluster.nodes_of("job") == "CCDD" and cluster.count_workers() == 2)
        cluster.reach(job=4)
        assert (len(cluster.autoscaler.launched), CordonStore(cluster.engine).list_active()) == (4, ())


def test_an_urgent_gang_gets_the_workers_with_which_it_can_preempt():
    with growing_cluster(most=3) as cluster:
        cluster.submit("small", 2)
        cluster.reach(small=2)
        cluster.submit("gang", 6)
        cluster.advance(8)
        assert cluster.count_workers() == 1, "new workers would be idle until the earlier job ends"
        assert has_code(cluster.row("gang").reason, "held_by_maximum", workers=3)
        cluster.submit("backfill", 2)
        cluster.reach(backfill=2)
        cluster.cancel("small")
        cluster.reach(gang=6, backfill=0)
        cluster.cancel("gang")
        cluster.until(lambda: cluster.count_workers() == 1 and cluster.trains("backfill") == 2)
        cluster.configure(min_runtime=0)
        cluster.submit("urgent", 6, priority="urgent")
        cluster.reach(urgent=6, backfill=0)


def start_long_job(cluster):
    """Fill one worker with a job that yields to short ones."""
    cluster.submit("long", 2, 2, 4)
    cluster.until(lambda: cluster.row("long").step_times)


def test_a_short_job_waits_for_a_new_worker_and_suspends_a_long_job_only_at_the_maximum():
    with growing_cluster(most=2) as cluster:
        start_long_job(cluster)
        cluster.submit("short", 2, steps=500)
        cluster.advance()
        cluster.restart_controller()
        cluster.reach(long=2, short=2)
        assert cluster.codes("long", "SUSPENDED") == []
        cluster.submit("another", 2, steps=500)
        cluster.reach(long=0, short=2, another=2)
        assert cluster.codes("long", "SUSPENDED") == ["suspended_for_short_job"]


@pytest.mark.parametrize("is_reported", [True, False])
def test_a_long_job_yields_if_the_workers_do_not_arrive(is_reported):
    with growing_cluster() as cluster:
        start_long_job(cluster)
        cluster.submit("short", 2, steps=500)
        if is_reported:
            cluster.autoscaler.out_of_stock = {"cpu"}
        else:
            cluster.autoscaler.never_joining = 1
            assert cluster.stays_constant(turns=9, seconds=WORKER_TIMEOUT.total_seconds() / 10)
            cluster.advance(3, seconds=WORKER_TIMEOUT.total_seconds() / 10)
        cluster.reach(long=0, short=2)


def test_an_urgent_job_does_not_wait_and_the_suspended_job_brings_a_worker():
    with growing_cluster() as cluster:
        start_long_job(cluster)
        cluster.submit("urgent", 2, priority="urgent")
        for _ in range(12):
            cluster.advance()
            assert cluster.world.request.counts == {"cpu": 2}, "also while the job saves its checkpoint"
        cluster.reach(long=2, urgent=2)
        assert (cluster.nodes_of("urgent"), cluster.nodes_of("long"), cluster.count_redone()) == ("AA", "BB", 0)


def test_the_plan_uses_the_teams_that_the_scheduler_has_loaded(monkeypatch):
    loads = []
    load = TeamStore.load_config
    monkeypatch.setattr(TeamStore, "load_config", lambda store: loads.append(store) or load(store))
    with growing_cluster() as cluster:
        cluster.advance(3)
        assert len(loads) == 3


def test_a_failing_provider_is_reported_and_disabling_withdraws_the_request():
    with growing_cluster() as cluster:
        cluster.autoscaler.out_of_stock = {"cpu"}
        cluster.submit("job", 3)
        cluster.advance(3)
        status, problem = AutoscalingStore(cluster.engine).load_status()
        assert status.counts["cpu"].pending == 2
        assert has_code(problem, "worker_launch_failed", group="cpu")
        assert has_code(cluster.row("job").reason, "worker_launch_failed", group="cpu")
        cluster.provider = None
        cluster.restart_controller()
        cluster.advance()
        assert (cluster.world.request, AutoscalingStore(cluster.engine).load_status()) == (WorkerRequest(), (None, ""))
        assert any(has_code(cluster.row("job").reason, code) for code in SMALL_CLUSTER_CODES)
