"""Recurring complaints about cluster schedulers, each as a scenario.

They come from the issue trackers of Kueue, Volcano, KAI and Determined.
"""

from datetime import timedelta

import pytest

from service.control.state.observation import Node
from service.control.state.workers import WorkerGroup
from tests.control_plane.shared_cluster import shared_cluster
from tests.support.messages import has_code

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("team", ["default", "other"])
@pytest.mark.sample(1)
def test_1_small_jobs_backfill_without_starving_a_large_one(team):
    with shared_cluster(a=4) as cluster:
        cluster.add_team("other")
        cluster.submit("first", 2, team=team)
        cluster.reach(first=2)
        cluster.submit("large", 4)
        cluster.advance(2)
        for name in ("small1", "small2", "small3"):
            cluster.submit(name, team=team)
        cluster.reach(large=0, small1=1, small2=1)
        cluster.cancel("first")
        assert cluster.reach(large=4, small1=0, small2=0, small3=0) < 20, "the small jobs never end"
        assert cluster.codes("small1", "SUSPENDED") == ["suspended_for_backfill"]
        assert cluster.stays_constant()
        cluster.cancel("large")
        cluster.reach(small1=1, small2=1, small3=1)
        assert cluster.count_redone() == 0


def test_2_a_team_gets_back_the_quota_that_it_lent_although_it_names_one_resource():
    with shared_cluster(a=Node("a", "node-a", {"CPU": 6, "NPU": 4})) as cluster:
        cluster.add_team("owners", quota={"NPU": 4})
        cluster.submit("npus", 2, resources={"npu": 1}, priority="urgent")
        cluster.submit("cpus", 4, priority="urgent")
        cluster.reach(npus=2, cpus=4)
        cluster.submit("back", 4, 1, team="owners", resources={"npu": 1}, priority="low")
        cluster.reach(back=4, npus=0, cpus=0)
        assert cluster.codes("cpus", "SUSPENDED") == cluster.codes("npus", "SUSPENDED") == ["suspended_for_quota"]
        assert cluster.stays_constant()


@pytest.mark.parametrize("is_elastic", [True, False])
@pytest.mark.sample(1)
def test_3_indivisible_shares_reach_a_constant_allocation(is_elastic):
    with shared_cluster(a=3) as cluster:
        cluster.configure(min_runtime=0, half_life=3600)
        for team in ("red", "blue"):
            cluster.add_team(team)
            for number in range(1 if is_elastic else 3):
                cluster.submit(f"{team}{number}", 3 if is_elastic else 1, 1, team=team, shards=6)
            cluster.advance(20)
        held = {team: sum(cluster.trains(job) for job in cluster.jobs if team in job) for team in ("red", "blue")}
        assert held == {"red": 2, "blue": 1}
        assert cluster.stays_constant(turns=30, seconds=600), "not even as past usage shifts over five hours"


def test_4_preemption_takes_only_what_is_needed_and_only_if_it_helps():
    with shared_cluster(a=13) as cluster:
        cluster.submit("ten", 10, priority="low")
        cluster.submit("one", priority="low")
        cluster.submit("elastic", 2, 1, priority="high")
        cluster.reach(ten=10, one=1, elastic=2)
        cluster.submit("too_large", 12, priority="normal")
        assert cluster.stays_constant(turns=5), "suspending both low-priority jobs would free only 11 CPUs"
        cluster.submit("urgent1", priority="urgent")
        cluster.reach(urgent1=1, one=0, ten=10)
        assert cluster.codes("ten", "SUSPENDED") == []


def test_4_jobs_shrink_before_any_is_suspended():
    with shared_cluster(a=5) as cluster:
        cluster.submit("elastic", 4, 1)
        cluster.submit("rigid")
        cluster.reach(elastic=4, rigid=1)
        cluster.submit("urgent", 2, priority="urgent")
        cluster.reach(urgent=2, elastic=2, rigid=1)
        assert (cluster.outcomes("elastic"), cluster.outcomes("rigid")) == (["RESCALE"], [])


def test_5_a_job_that_fits_no_node_holds_no_quota_and_blocks_nobody():
    with shared_cluster(a=4, b=4) as cluster:
        cluster.add_team("team", quota={"CPU": 2}, limits={"CPU": 2})
        cluster.add_team("others", quota={"CPU": 6})
        for name in ("left", "right"):
            cluster.submit(name, team="others", resources={"cpu": 3})
        cluster.reach(left=1, right=1)
        cluster.submit("wide", team="team", resources={"cpu": 2})
        cluster.advance(2)
        cluster.submit("narrow", 2, team="team")
        cluster.reach(narrow=2, wide=0)
        cluster.cancel("narrow")
        cluster.until(lambda: [(row.job, row.held_by) for row in cluster.queue()] == [("wide", "fragmentation")])
        assert has_code(cluster.row("wide").reason, "held_by_fragmentation")


def test_5_elastic_ranks_move_to_defragment_a_node():
    with shared_cluster(a=2, b=2) as cluster:
        cluster.configure(policy="fifo")  # which spreads ranks
        cluster.submit("spread", 2, 1)
        cluster.reach(spread=2)
        assert cluster.nodes_of("spread") == "ab"
        cluster.configure(policy="elastic")
        cluster.submit("wide", resources={"cpu": 2})
        cluster.reach(wide=1, spread=2)
        assert (cluster.nodes_of("spread"), cluster.nodes_of("wide"), cluster.count_redone()) == ("aa", "b", 0)


@pytest.mark.parametrize(("days", "share"), [(0, 2), (14, 3)])
@pytest.mark.sample(1)
def test_6_a_team_that_floods_the_queue_gets_only_its_share_and_restraint_pays(days, share):
    with shared_cluster(a=5) as cluster:
        cluster.add_team("flood")
        cluster.add_team("modest")
        for number in range(7):
            cluster.submit(f"flood{number}", team="flood")
        cluster.reach(flood4=1)
        cluster.advance(2, seconds=days * 43200)
        cluster.submit("late", 5, 1, team="modest", shards=60)
        cluster.reach(late=share)
        assert cluster.stays_constant(turns=5)


def test_6_within_a_team_a_light_user_goes_before_a_heavy_one():
    with shared_cluster(a=1) as cluster:
        for number in range(4):
            cluster.submit(f"heavy{number}", owner="heavy")
        cluster.reach(heavy0=1)
        cluster.advance(2, seconds=3600)
        cluster.submit("light", owner="light")
        cluster.advance(2)
        assert [row.job for row in cluster.queue()] == ["heavy1", "light", "heavy2", "heavy3"]


def test_7_a_waiting_job_shows_its_position_its_limit_and_its_estimated_start():
    with shared_cluster(a=4) as cluster:
        cluster.add_team("capped", limits={"CPU": 1})
        cluster.submit("busy", 3, max_runtime=600)
        cluster.submit("used", team="capped", max_runtime=1800)
        cluster.reach(busy=3, used=1)
        began = cluster.row("busy").created
        cluster.submit("huge", 5)
        cluster.submit("next", 3)
        cluster.submit("over", team="capped")
        cluster.advance(3)
        queue = {row.job: row for row in cluster.queue()}
        assert {job: row.held_by for job, row in queue.items()} == {
            "next": "capacity",
            "over": "limit",
            "huge": "cluster",
        }
        assert (sorted(row.position for row in queue.values()), queue["huge"].position) == ([1, 2, 3], 3)
        assert abs(queue["next"].starts_at - began - timedelta(seconds=600)) < timedelta(seconds=5)
        assert abs(queue["over"].starts_at - began - timedelta(seconds=1800)) < timedelta(seconds=5)
        assert queue["huge"].starts_at is None
        assert has_code(cluster.row("over").reason, "held_by_limit", team="capped", limit="1 CPU")


def test_8_quota_is_released_by_a_failed_job_and_survives_a_controller_restart():
    with shared_cluster(a=6) as cluster:
        cluster.add_team("team", quota={"CPU": 2}, limits={"CPU": 2})
        cluster.limits["team"] = 2
        cluster.world.bugs["broken"] = 3
        for name in ("broken", "second", "third"):
            cluster.submit(name, 2, team="team")
        cluster.until(lambda: cluster.phases.get("broken") == "FAILED")
        cluster.reach(second=2, third=0)
        cluster.restart_controller()
        assert cluster.stays_constant(turns=5)
        cluster.restart_controller()
        cluster.cancel("second")
        cluster.reach(third=2)


def test_9_waiting_jobs_bring_nodes_but_only_those_that_their_team_may_use():
    with shared_cluster(head=0) as cluster:
        cluster.enable_autoscaling(WorkerGroup("cpu", {"CPU": 2}, max_workers=10))
        cluster.add_team("capped", quota={"CPU": 2}, limits={"CPU": 4})
        cluster.limits["capped"] = 4
        for name in ("admitted", "over1", "over2"):
            cluster.submit(name, 4, team="capped", steps=100)
        cluster.submit("huge", 21)
        cluster.advance(2)
        held = {row.job: row.held_by for row in cluster.queue()}
        assert held == {"admitted": "workers", "over1": "limit", "over2": "limit", "huge": "cluster"}
        assert has_code(cluster.row("admitted").reason, "held_by_workers")
        assert has_code(cluster.row("huge").reason, "exceeds_max_workers", workers=10)
        cluster.reach(admitted=4)
        assert cluster.stays_constant(turns=8)
        cluster.cancel("admitted")
        cluster.reach(over1=4, over2=0)
        cluster.cancel("over1", "over2")
        cluster.until(lambda: cluster.count_workers() == 0)
        assert cluster.autoscaler.launched == ["cpu", "cpu"]


def test_10_a_preempted_job_keeps_its_budget_its_place_and_its_progress():
    with shared_cluster(a=2) as cluster:
        cluster.configure(min_runtime=60)
        none = dict.fromkeys(("USER", "RANK_CRASH", "HANG", "STARTUP", "NODE_LOST", "PREEMPTED"), 0)
        cluster.submit("victim", 2, budgets=none)
        cluster.until(lambda: cluster.row("victim").step >= 3)
        cluster.submit("later", 2)
        cluster.advance(2)
        cluster.submit("urgent1", 2, priority="urgent")
        cluster.reach(urgent1=2, victim=0)
        stopped_at = cluster.row("victim").step
        assert cluster.row("victim").is_suspended
        assert [row.job for row in cluster.queue()] == ["victim", "later"]
        cluster.cancel("urgent1")
        cluster.reach(victim=2, later=0)
        cluster.submit("urgent2", 2, priority="urgent")
        assert cluster.stays_constant(turns=10, seconds=5), "it trains for min_runtime first"
        cluster.reach(urgent2=2, victim=0)
        assert cluster.row("victim").step > stopped_at
        assert [outcome for outcome in cluster.outcomes("victim") if outcome != "RESCALE"] == ["SUSPENDED"] * 2
        assert cluster.count_redone() == 0
