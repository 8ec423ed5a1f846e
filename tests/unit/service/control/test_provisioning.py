"""The workers that claims need, and the provider config."""

from dataclasses import replace
from itertools import count
from random import Random

import pytest
import yaml

from service.autoscaling.config import load_provider_config
from service.control.health.nodes import QUARANTINE, Cordon
from service.control.provisioning.awaiting import track_awaiting
from service.control.provisioning.instances import ORPHAN_RETENTION, update_inventory
from service.control.provisioning.plan import plan_workers
from service.control.provisioning.release import find_inherited_cordons, select_releases, track_unneeded
from service.control.provisioning.templates import label_workers
from service.control.scheduling.claims import Constraint
from service.control.state.observation import Capacity, Node
from service.control.state.workers import Inventory, ListedInstance, Provider, WorkerBounds, WorkerGroup
from service.labels import GROUP_LABEL
from tests.support.builders import at
from tests.unit.service.control.scheduling.builders import claim, config, follow, offers_for, team
from workers.common.messages.reason import Reason, kind_of

SMALL = WorkerGroup("small", {"CPU": 2}, max_workers=4)
LARGE = WorkerGroup("large", {"CPU": 8}, {"zone": "b"}, max_workers=2)
GPU = WorkerGroup("gpu", {"CPU": 16, "GPU": 2}, max_workers=2)
HEAD = Node("h", "head", {})


def worker(name, group=SMALL, labels=(), **changes):
    return Node(
        name, name, group.resources, labels={**group.labels, **dict(labels), GROUP_LABEL: group.name}, **changes
    )


def plan(claims, *nodes, groups=(SMALL,), teams=(), least=None, most=None, past=(), policy="elastic"):
    provider = Provider(groups, sum(group.max_workers for group in groups))
    return plan_workers(
        claims, Capacity((HEAD, *nodes)), config(*teams, policy=policy), provider, WorkerBounds(least, most), dict(past)
    )


def test_only_requested_ranks_count_and_unmanaged_nodes_fill_first():
    assert plan([claim("a", 1, 5, 64)]).new == {"small": 3}
    assert plan([claim("a", 1, 5, 64)], Node("m", "m", {"CPU": 3})).new == {"small": 1}
    assert plan([claim("a", 1, 2, 4, on="aabb")], worker("a"), worker("b")).unneeded == {"b": frozenset()}


def test_a_gang_gets_all_its_workers_or_none_and_an_elastic_job_whole_replicas():
    made = plan([claim("never", 9), claim("first", 6), claim("second", 4), claim("fits", 2)])
    assert made.new == {"small": 4}
    assert made.bottlenecks == {"never": "cluster", "first": "workers", "second": "maximum", "fits": "workers"}
    assert plan([claim("a", 5, 10, replica=5)]).new == {"small": 3}


def test_limits_cut_the_demand_and_quota_goes_first_at_the_maximum():
    capped = [claim("never", 9, team="t"), claim("a", 1, 8, team="t"), claim("b", 3, team="t")]
    made = plan(capped, teams=[team("t", limit=3)])
    assert (made.new, made.bottlenecks["b"]) == ({"small": 2}, "limit")
    made = plan([claim("borrows", 8, priority="urgent"), claim("owns", 2, team="t")], teams=[team("t", quota=2)])
    assert (made.new, made.bottlenecks) == ({"small": 1}, {"owns": "workers", "borrows": "maximum"})


def test_a_team_that_borrows_beyond_its_quota_gets_workers_up_to_its_limit():
    for limit, workers in ((None, 4), (6, 3), (2, 1)):
        assert plan([claim("a", 1, 8, team="t")], teams=[team("t", quota=2, limit=limit)]).new == {"small": workers}


@pytest.mark.parametrize("policy", ["elastic", "fifo"])
def test_the_plan_and_the_scheduler_agree_on_the_next_job_and_the_head_of_the_queue(policy):
    past = {("default", "heavy"): {"CPU": 4.0}}
    full = Capacity((worker("a"),))
    new = [claim(name, 2, owner=name, created=float(at)) for at, name in enumerate(("heavy", "light", "other"))]
    ticketed = [claim("head", 2, created=2.0, ticket=3.0), claim("stopped", 2, ticket=4.0, was_suspended=True)]
    for claims in (new, ticketed):
        offers = offers_for(claims, full, config(policy=policy), past)
        made = plan(claims, most=1, past=past, policy=policy)
        assert [job for job, bottleneck in made.bottlenecks.items() if bottleneck == "workers"] == [
            job for job, offer in offers.items() if offer.nodes
        ]
        made = plan(claims, *full.nodes, most=1, past=past, policy=policy)
        assert made.heads == {job for job, offer in offers.items() if offer.is_head}


@pytest.mark.parametrize(
    ("running", "stopped"),
    [({"ticket": 1.0}, {}), ({"ticket": 3.0, "is_short": True}, {"yields_to_short_jobs": True})],
    ids=["started before the suspension", "short job"],
)
def test_a_suspended_job_gets_no_workers_while_a_job_that_it_cannot_suspend_uses_the_limit(running, stopped):
    claims = [
        claim("stopped", 2, team="t", ticket=2.0, was_suspended=True, **stopped),
        claim("running", 2, on="aa", team="t", created=1.0, **running),
    ]
    made = plan(claims, worker("a"), teams=[team("t", limit=2)])
    assert (made.new, made.bottlenecks) == ({}, {"stopped": "limit"})


def test_a_job_awaits_workers_until_the_last_one_has_joined():
    claims = [claim("a", 2), claim("b", 2, created=1.0)]
    since = track_awaiting(plan(claims), "ab", {}, at(0))
    assert track_awaiting(plan(claims, worker("x")), "ab", since, at(5)) == {"a": at(0), "b": at(0)}
    assert track_awaiting(plan(claims, worker("x")), "ab", {}, at(5)) == {"b": at(5)}
    assert track_awaiting(plan(claims, worker("x"), worker("y")), "ab", since, at(5)) == {}


def test_a_script_that_cannot_be_suspended_gets_workers_beside_the_idle_quota_of_others():
    script = claim("script", 2, is_script=True, is_preemptible=False)
    assert plan([script], teams=[team("t", quota=4)]).new == {"small": 3}


def test_groups_are_chosen_by_order_size_accelerator_and_label():
    groups = GPU, SMALL, LARGE
    assert plan([claim("a", 4)], groups=groups).new == {"small": 2}
    assert plan([claim("a", 12)], groups=groups, most=2).new == {"large": 2}
    assert plan([claim("a", resources={"cpu": 12})], groups=groups).new == {"gpu": 1}
    assert plan([claim("a", 3, resources={"gpu": 1})], groups=groups).new == {"gpu": 2}
    for zone, new in (("b", {"large": 1}), ("c", {})):
        assert plan([claim("a", constraint=Constraint(labels=(("zone", (zone,)),)))], groups=groups).new == new


@pytest.mark.parametrize(
    "job",
    [
        claim("a", constraint=Constraint(device_types=("EPYC",))),
        claim("a", constraint=Constraint(node_class="other.1")),
        claim("a", resources={"memory": "1GiB"}),
    ],
)
def test_a_group_is_tried_until_one_of_its_workers_proves_unsuitable(job):
    assert plan([job], groups=(SMALL, LARGE)).new == {"small": 1}
    seen = worker("a", labels={"cpu-type": "Xeon", "cpu-class": "xeon.1"}, is_alive=False)
    assert plan([job], seen, groups=(SMALL, LARGE)).new == {"large": 1}


def test_one_defective_worker_does_not_rule_its_group_out():
    job = [claim("a", resources={"gpu": 1})]
    lacking = [replace(worker(name, GPU, is_alive=False), total={"CPU": 16}) for name in "abc"]
    assert plan(job, *lacking[:2], groups=(GPU,)).new == {"gpu": 1}
    assert plan(job, *lacking, groups=(GPU,)).bottlenecks == {"a": "cluster"}
    assert plan(job, worker("d", GPU, is_alive=False), *lacking, groups=(GPU,)).new == {"gpu": 1}


def test_a_worker_gets_the_labels_of_its_group_except_its_own_and_the_device_types():
    group = WorkerGroup("g", {"CPU": 1}, {"zone": "a", "rack": "1", "gpu-type": "A100"})
    nodes = HEAD, Node("w", "w", {}, labels={GROUP_LABEL: "g", "rack": "2"})
    labelled = label_workers(Capacity(nodes), Provider((group,), 1)).nodes
    assert [node.labels for node in labelled] == [{}, {GROUP_LABEL: "g", "rack": "2", "zone": "a"}]


def test_a_quarantine_from_before_a_head_restart_ends_with_its_worker():
    cordons = [Cordon("forgotten", "a", QUARANTINE, Reason("bad"))]
    provider = Provider((SMALL,), 4)
    assert find_inherited_cordons(cordons, [worker("a")], provider) == []
    assert find_inherited_cordons(cordons, [worker("a", is_alive=False)], provider) == cordons


def test_instances_of_another_cluster_name_stay_listed_until_they_are_reachable_again_or_a_week_has_passed():
    def review(before, scope, seconds, *names):
        listed = [ListedInstance(name, "small", "node") for name in names]
        return update_inventory(before, listed, scope, Provider((SMALL,), 4), 4, at(seconds))

    def list_states(inventory):
        return {item.id: (item.state, item.first_seen) for item in inventory.instances}

    first = review(review(Inventory(), "old", 0, "a", "gone"), "old", 1, "a")
    renamed = review(review(first, "new", 2, "b"), "new", 3, "b")
    assert list_states(renamed) == {"b": ("joined", at(2)), "a": ("orphaned", at(0))}
    assert list_states(review(renamed, "old", 4, "a")) == {"a": ("joined", at(0)), "b": ("orphaned", at(2))}
    assert review(renamed, "new", ORPHAN_RETENTION.total_seconds() + 1).instances == ()


def test_the_newest_instances_that_have_not_joined_go_first_at_a_lowered_maximum():
    provider = Provider((SMALL,), 4)
    listed = [ListedInstance("old", "small"), ListedInstance("new", "small"), ListedInstance("newest", "small", "node")]
    before = update_inventory(Inventory(), listed[:1], "", provider, 4, at(0))
    states = {item.id: item.state for item in update_inventory(before, listed, "", provider, 2, at(1)).instances}
    assert states == {"old": "starting", "new": "terminating", "newest": "joined"}


def test_unschedulable_workers_count_against_the_maximum_until_they_are_gone():
    made = plan([claim("a", 2)], worker("a", closed=Reason("cordoned")), most=1)
    assert (made.new, made.bottlenecks) == ({}, {"a": "maximum"})


@pytest.mark.parametrize(
    ("changes", "unneeded"), [({}, 1), ({"is_script": True}, 0), ({"preferred_ranks_per_node": 1}, 0)]
)
def test_only_movable_jobs_are_consolidated(changes, unneeded):
    claims = [claim(node, on=node, **changes) for node in "abc"]
    assert len(plan(claims, *map(worker, "abc")).unneeded) == unneeded


def test_the_bounds_keep_busy_workers_and_stay_within_the_provider_config():
    nodes = list(map(worker, "abc"))
    busy = [claim("j", on="cc")]
    assert plan([], least=3).new == {"small": 3}
    assert plan([], least=99).new == {"small": 4}
    assert plan([], groups=(LARGE, WorkerGroup("small", {"CPU": 2}, {}, 1, 4)), most=0).new == {"small": 1}
    assert len(plan(busy, *nodes, least=2).unneeded) == 1
    assert plan(busy, *nodes, most=1).excess == {"a", "b"}
    assert plan([claim("j", on="cc", is_preemptible=False)], *nodes, most=0).excess == {"a", "b"}


def test_a_worker_is_released_after_an_uninterrupted_idle_timeout():
    provider = Provider((SMALL,), 4, 60)
    idle = plan([], worker("a"))
    needed = plan([claim("j")], worker("a"))
    since = track_unneeded(idle, {}, at(0))
    assert select_releases(idle, track_unneeded(idle, since, at(59)), provider, at(59)) == {}
    assert kind_of(select_releases(idle, since, provider, at(60))["a"]) == "worker_unneeded"
    since = track_unneeded(idle, track_unneeded(needed, since, at(30)), at(31))
    assert select_releases(idle, since, provider, at(60)) == {}


def draw_claim(random, number):
    least = random.randint(1, 6)
    resources = random.choice(({}, {"cpu": 2}, {"cpu": 3}, {"gpu": 1}))
    return claim(
        f"j{number}",
        least,
        least + random.choice((0, 0, 3)),
        resources=resources,
        team=random.choice("tu"),
        priority=random.choice(("normal", "normal", "high")),
        created=float(number),
    )


@pytest.mark.slow
def test_random_demand_settles_within_the_maximum_with_every_bought_worker_in_use():
    """Runs the plan against the real scheduler. Workers start and stop at once."""
    groups = SMALL, LARGE, GPU
    for seed in range(100):
        random = Random(seed)
        names = count()
        nodes = []
        claims = [draw_claim(random, number) for number in range(random.randint(1, 6))]
        most = random.randint(1, 8)
        teams = [team("t", quota=random.choice((None, 4)), limit=random.choice((None, 6, 12)))]
        for now in range(10, 40):
            made = plan(claims, *nodes, groups=groups, teams=teams, most=most)
            before = (claims, nodes)
            occupied = {node for job in claims for node in job.staying}
            nodes = [node for node in nodes if node.id in occupied or node.id not in made.unneeded]
            nodes += [worker(f"n{next(names)}", group) for group in groups for _ in range(made.new.get(group.name, 0))]
            assert len(nodes) <= most, seed
            offers = offers_for(claims, Capacity((HEAD, *nodes)), config(*teams))
            claims = [follow(job, offers[job.job], now) for job in claims]
            if (claims, nodes) == before:
                break
        assert (claims, nodes) == before, seed
        assert {node.id for node in nodes} == occupied, seed
        assert all(job.staying or made.bottlenecks.get(job.job) != "workers" for job in claims), seed


def load(folder, group=(), **changes):
    types = {"gpu": {"resources": {"CPU": 8}, "labels": {"gpu-type": "A100"}, "max_workers": 3} | dict(group)}
    path = folder / "provider.yaml"
    path.write_text(yaml.safe_dump({"provider": {"type": "aws"}, "available_node_types": types} | changes))
    return load_provider_config(path)


@pytest.mark.slow
def test_ray_accepts_the_config_and_adds_none_of_its_default_commands(tmp_path):
    from ray.autoscaler.v2.instance_manager.config import AutoscalingConfig

    given = load(tmp_path, {"min_workers": 1}, provider={"type": "aws", "region": "r"}, join_timeout_minutes=5)
    made = AutoscalingConfig(given.build_ray_config("test"), True)
    assert (given.describe().join_timeout, made.get_node_type_configs()["gpu"].min_worker_nodes) == (300, 0)
    assert made.get_worker_setup_commands("gpu") == made.get_worker_start_ray_commands() == []
    assert (made.get_node_labels("gpu"), made.get_max_num_worker_nodes()) == ({GROUP_LABEL: "gpu"}, 3)


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"group": {"resources": {}}}, "gpu.resources has no CPU"),
        ({"group": {"max_workers": None}}, "gpu.max_workers is missing"),
        ({"group": {"min_workers": 4}}, "gpu.min_workers is 4"),
        ({"group": {"labels": {"zone": "a b"}}}, "gpu.labels 'zone=a b'"),
        ({"max_workers": -1}, "max_workers is -1"),
        ({"join_timeout_minutes": 0}, "join_timeout_minutes is 0"),
        ({"provider": {}}, "provider.type is required"),
        ({"head_node_type": "gpu"}, "no worker type"),
    ],
)
def test_an_invalid_config_names_the_field(tmp_path, changes, field):
    with pytest.raises(ValueError, match=field):
        load(tmp_path, **changes)
