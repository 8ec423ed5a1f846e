"""Limits, timeouts, pinning, the elastic policy and node constraints, through the real reconciler."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from service.control.scheduling.allocate import allocate
from service.control.scheduling.job_length import classify_length
from service.control.state.job import Job, StepTime
from service.control.state.observation import Node
from service.controller import scheduler
from service.controller.status import StatusWriter
from service.store.job_state.jobs import JobStore
from service.store.job_state.queries import Queries
from service.store.job_state.queue import QueueStore
from service.store.job_state.requests import RequestStore
from service.store.resources.cordons import CordonStore
from service.store.resources.usage import UsageStore
from tests.control_plane.shared_cluster import shared_cluster
from tests.support.builders import spec
from tests.support.messages import has_code
from workers.common.messages.reason import Reason, kinds_in
from workers.common.storage.checkpoints.lineage import read_lineage
from workers.numerics.numeric_class import CPU_KERNELS, generalize_cpu

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("policy", "sizes"), [("elastic", {"first": 8, "second": 8}), ("fifo", {"first": 15, "second": 1})]
)
def test_a_newcomer_gets_its_request_from_a_job_that_has_grown(policy, sizes):
    with shared_cluster(a=16) as cluster:
        cluster.configure(policy=policy)
        cluster.submit("first", 2, 1, 16, scaling={"patience": 2})
        cluster.reach(first=16)
        cluster.submit("second", 8, 1)
        cluster.reach(**sizes)
        assert cluster.stays_constant(turns=5)
        cluster.cancel("second")
        cluster.reach(first=16)
        assert (set(cluster.outcomes("first")), cluster.count_redone()) == ({"RESCALE"}, 0)


def test_a_new_controller_knows_how_often_a_job_was_rescaled(monkeypatch):
    counts = []

    def record_count(claims, *arguments, **options):
        counts.extend(claim.curve.rescales for claim in claims if claim.job == "long" and claim.curve)
        return allocate(claims, *arguments, **options)

    with shared_cluster(a=2) as cluster:
        cluster.submit("long", 2, 1)
        cluster.reach(long=2)
        cluster.submit("short")
        cluster.reach(long=1, short=1)
        cluster.cancel("short")
        cluster.reach(long=2)
        cluster.restart_controller()
        monkeypatch.setattr(scheduler, "allocate", record_count)
        cluster.advance(2)
        assert set(counts) == {2}


def test_a_model_parallel_job_shrinks_by_whole_replicas_and_grows_back():
    with shared_cluster(a=4) as cluster:
        cluster.submit("pairs", 4, 2, layout={"tensor": 2})
        cluster.reach(pairs=4)
        cluster.submit("single")
        cluster.reach(pairs=2, single=1)
        cluster.cancel("single")
        cluster.reach(pairs=4)
        cluster.check_in_place("pairs")


def test_a_pinned_job_is_never_resized_but_can_be_suspended():
    with shared_cluster(a=4) as cluster:
        cluster.submit("pinned", 2, 1, 4)
        RequestStore(cluster.engine).scale("pinned", 3, cluster.now)
        cluster.reach(pinned=3)
        cluster.submit("other", 4, 1)
        cluster.reach(pinned=3, other=1)
        cluster.submit("urgent", 2, priority="urgent")
        cluster.reach(urgent=2, pinned=0)
        cluster.cancel("urgent")
        cluster.reach(pinned=3, other=1)


def test_a_lowered_limit_shrinks_and_then_suspends_jobs():
    with shared_cluster(a=6) as cluster:
        cluster.submit("elastic", 4, 1)
        cluster.submit("rigid", 2)
        cluster.reach(elastic=4, rigid=2)
        cluster.add_team("default", limits={"CPU": 4})
        cluster.reach(elastic=2, rigid=2)
        cluster.add_team("default", limits={"CPU": 2})
        cluster.reach(elastic=2, rigid=0)
        assert cluster.codes("rigid", "SUSPENDED") == ["suspended_for_limit"]


@pytest.mark.parametrize("restriction", ["cordon", "limit"])
@pytest.mark.parametrize("wish", ["submit", "resume"])
def test_a_restriction_applies_to_the_request_that_follows_it_within_one_turn(restriction, wish, monkeypatch):
    with shared_cluster(a=4) as cluster:
        requests = RequestStore(cluster.engine)
        if wish == "resume":
            cluster.submit("large", 2)
            requests.pause("large", True, cluster.now)
        cluster.advance(2)
        list_versions = JobStore.versions

        def restrict_and_request(store):
            monkeypatch.undo()
            if restriction == "cordon":
                CordonStore(cluster.engine).close("a", "", cluster.now)
            else:
                cluster.add_team("default", limits={"CPU": 1})
            if wish == "submit":
                cluster.submit("large", 2)
            else:
                requests.pause("large", False, cluster.now)
            return list_versions(store)

        monkeypatch.setattr(JobStore, "versions", restrict_and_request)
        cluster.advance(4, seconds=0.1)
        assert cluster.count_launches() == 0
        CordonStore(cluster.engine).open("a", cluster.now)
        cluster.add_team("default")
        cluster.reach(large=2)


def test_the_status_names_the_latest_cause_of_a_suspension_while_it_lasts():
    def list_codes(row):
        return kinds_in(Reason(row["reason"], row["reason_parts"]))

    with shared_cluster(a=2) as cluster:
        queries = Queries(cluster.engine, cluster.engine)
        cluster.configure(min_runtime=0)
        cluster.submit("job", 2)
        cluster.reach(job=2)
        cluster.add_team("default", limits={"CPU": 1})
        cluster.reach(job=0)
        assert has_code(queries.job("job")["reason"], "suspended_for_limit", team="default")
        cluster.add_team("default")
        cluster.reach(job=2)
        assert "suspended_status" not in list_codes(queries.job("job"))
        cluster.submit("urgent", 2, priority="urgent")
        cluster.reach(job=0, urgent=2)
        assert list_codes(queries.job("job")) >= {"suspended_for_priority", "needs", "held"}
        assert list_codes(*QueueStore(cluster.engine).list_waiting()) >= {"suspended_for_priority", "needs"}
        RequestStore(cluster.engine).pause("job", True, cluster.now)
        assert "suspended_status" not in list_codes(queries.job("job"))


def test_weights_divide_the_capacity_beyond_the_quotas():
    with shared_cluster(a=8) as cluster:
        cluster.add_team("heavy", weight=2)
        cluster.add_team("light", quota={"CPU": 2})
        for team in ("heavy", "light"):
            cluster.submit(team, 8, 1, team=team, shards=840)
        cluster.reach(heavy=4, light=4)


def test_max_runtime_saves_a_checkpoint_and_does_not_count_the_time_in_the_queue():
    with shared_cluster(a=1) as cluster:
        cluster.submit("limited", max_runtime=30)
        cluster.until(lambda: cluster.row("limited").step > 2)
        cluster.submit("urgent", priority="urgent")
        cluster.reach(urgent=1)
        cluster.advance(2, seconds=3600)
        cluster.cancel("urgent")
        cluster.reach(limited=1)
        cluster.until(lambda: cluster.phases["limited"] == "FAILED")
        row = cluster.row("limited")
        assert row.failure["kind"] == "TIMEOUT"
        assert 30 <= row.runtime < 35
        assert read_lineage(cluster.world.storage, "limited")[-1].step == row.step


def test_downtime_counts_neither_as_runtime_nor_as_usage():
    with shared_cluster(a=1) as cluster:
        cluster.submit("limited", max_runtime=100)
        cluster.until(lambda: cluster.row("limited").step > 2)
        cluster.restart_controller()
        cluster.world.hosts.clear()
        cluster.world.nodes = {"b": Node("b", "node-b", {"CPU": 1})}  # a restarted Ray has new node ids
        cluster.now += timedelta(days=2)
        cluster.until(lambda: cluster.nodes_of("limited") == "b")
        assert cluster.row("limited").runtime < 20
        assert sum(UsageStore(cluster.engine).load_counters(cluster.now).values()) < 20


def test_a_job_that_is_cancelled_while_it_pauses_says_that_it_was_cancelled():
    with shared_cluster(a=1) as cluster:
        cluster.submit("job")
        cluster.reach(job=1)
        RequestStore(cluster.engine).pause("job", True, cluster.now)
        cluster.until(lambda: cluster.phases["job"] == "DRAINING")
        cluster.cancel("job")
        cluster.until(lambda: cluster.phases["job"] == "CANCELLED")
        assert cluster.row("job").reason_parts["kind"] == "cancelled"


def labelled(name, cpus, node_class, **labels):
    return Node(name, f"node-{name}", {"CPU": cpus}, labels={"cpu-class": f"{node_class}.1", **labels})


def test_a_strict_job_stays_in_its_numeric_class_and_a_relaxed_one_spans_classes():
    nodes = {"a": labelled("a", 2, "old"), "b": labelled("b", 3, "new"), "c": labelled("c", 2, "old")}
    with shared_cluster(**nodes) as cluster:
        cluster.submit("strict", 7, 1)
        cluster.reach(strict=4)
        assert (cluster.nodes_of("strict"), cluster.row("strict").node_class) == ("aacc", "old.1")
        cluster.world.lose_node("a")
        cluster.world.lose_node("c")
        cluster.reach(strict=0)
        cluster.restart_controller()
        assert cluster.stays_constant(turns=5), "node b is free, but would be refused"
        assert has_code(cluster.row("strict").reason, "nodes_unsuitable", count=1)
        cluster.cancel("strict")
        cluster.world.return_nodes()
        cluster.submit("relaxed", 7, determinism="relaxed")
        cluster.reach(relaxed=7)


def test_a_job_whose_kernels_suit_any_cpu_mixes_classes_and_resumes_on_another_one():
    def read_class(order):
        entries = {"device": f"CPU {order.node}", "instructions": order.node, "thread_pool": "pinned"}
        return generalize_cpu(entries | {CPU_KERNELS: "1"}) if order.work.job == "free" else entries

    def pause(job, is_paused):
        RequestStore(cluster.engine).pause(job, is_paused, cluster.now)

    other_packages = Node("c", "node-c", {"CPU": 1}, labels={"cpu-class": "arm.2"})
    with shared_cluster(a=labelled("a", 3, "x86"), b=labelled("b", 2, "arm"), c=other_packages) as cluster:
        cluster.world.read_class = read_class
        cluster.submit("pinned", 6, 1, shards=60, scaling={"patience": 2})
        cluster.reach(pinned=3)
        assert cluster.stays_constant(turns=5)
        pause("pinned", True)
        cluster.reach(pinned=0)
        cluster.submit("free", 6, 1, shards=60, scaling={"patience": 2})
        cluster.reach(free=5)
        assert (cluster.nodes_of("free"), cluster.row("free").node_class) == ("aaabb", "x86.1")
        pause("free", True)
        cluster.reach(free=0)
        step = cluster.row("free").step
        cluster.world.lose_node("a")
        cluster.restart_controller()
        pause("pinned", False)
        pause("free", False)
        cluster.reach(free=2, pinned=0)
        cluster.until(lambda: cluster.row("free").step > step)
        assert (cluster.nodes_of("free"), cluster.count_redone()) == ("bb", 0)
        assert not cluster.row("free").exclusions
        assert has_code(cluster.row("pinned").reason, "nodes_unsuitable")


def test_a_job_preempts_in_whichever_class_it_can():
    with shared_cluster(a=labelled("a", 3, "old"), b=labelled("b", 2, "new")) as cluster:
        cluster.submit("firm", 3, priority="urgent")
        cluster.submit("low", 2, priority="low")
        cluster.reach(firm=3, low=2)
        cluster.submit("high", 2, priority="high")
        cluster.reach(high=2, low=0)


def test_device_types_and_labels_select_nodes():
    kinds = {"a": ("Kunpeng 920", "east"), "b": ("AMD EPYC 9654", "east"), "c": ("AMD EPYC 9654", "west")}
    nodes = {name: labelled(name, 2, "same", zone=zone, **{"cpu-type": kind}) for name, (kind, zone) in kinds.items()}
    with shared_cluster(**nodes) as cluster:
        cluster.submit("both", placement={"device_types": ["xeon", "epyc"], "labels": {"zone": "west"}})
        cluster.submit("type", placement={"device_types": "kunpeng"})
        cluster.submit("none", placement={"labels": {"zone": ["north", "south"]}})
        cluster.reach(both=1, type=1)
        assert (cluster.nodes_of("both"), cluster.nodes_of("type")) == ("c", "a")
        assert [(row.job, row.held_by) for row in cluster.queue()] == [("none", "cluster")]


def measure(cluster, *jobs):
    cluster.until(lambda: all(cluster.row(job).step_times for job in jobs))


def test_a_long_job_yields_to_a_short_one_and_gets_its_place_back_from_a_long_one():
    with shared_cluster(a=1) as cluster:
        cluster.configure(min_runtime=0)
        cluster.submit("long", 1, 1, 2)
        measure(cluster, "long")
        cluster.submit("short", steps=20)
        cluster.until(lambda: cluster.row("short").phase == "SUCCEEDED")
        cluster.reach(long=1)
        cluster.submit("later", 1, 1, 2)
        measure(cluster, "later")
        cluster.reach(long=1, later=0)
        assert cluster.codes("long", "SUSPENDED") == ["suspended_for_short_job"] * 2
        assert cluster.codes("later", "SUSPENDED") == ["suspended_as_long_job"]
        assert cluster.stays_constant()
        assert cluster.count_redone() == 0


@pytest.mark.parametrize(
    ("long", "short", "quota"),
    [
        ({"most": 1}, {}, {}),
        ({"steps": 1000}, {}, {}),
        ({"max_runtime": 3600}, {}, {}),
        ({}, {"initial": 2}, {}),
        ({}, {}, {"CPU": 2}),
    ],
    ids=["rigid", "nearly done", "time limit", "smaller", "within its quota"],
)
@pytest.mark.sample(2)
def test_other_jobs_do_not_yield_to_a_short_one(long, short, quota):
    with shared_cluster(a=2) as cluster:
        cluster.add_team("team", quota=quota)
        for name in ("first", "second"):
            cluster.submit(name, team="team", **{"most": 2} | long)
        measure(cluster, "first", "second")
        cluster.submit("short", team="team", steps=20, **short)
        assert cluster.stays_constant(seconds=1.1)


@pytest.mark.parametrize(("hours_waited", "yields"), [(2, True), (3, False)])
def test_a_long_job_yields_for_at_most_a_quarter_of_its_remaining_time(hours_waited, yields):
    now = datetime(2026, 1, 2, tzinfo=UTC)
    made = spec(ranks={"initial": 1, "max": 2}, shards=2)
    times = (StepTime(1, 1, 3600.0, 1800.0),)
    created = now - timedelta(hours=hours_waited + 5)
    job = Job("j", made, created, step=5, steps_total=15, step_times=times, runtime=5 * 3600.0)
    assert classify_length(job, now) == (False, now + timedelta(minutes=30) if yields else None)


def test_a_large_cluster_suspends_jobs_after_a_separate_review(monkeypatch):
    monkeypatch.setattr(scheduler, "MAX_JOBS_REVIEWED_IN_PASS", 0)
    with shared_cluster(a=3) as cluster:
        cluster.submit("large", 2)
        cluster.submit("small")
        cluster.reach(large=2, small=1)
        cluster.submit("urgent", priority="urgent")
        cluster.reach(large=2, small=0, urgent=1)
        assert cluster.stays_constant()
        assert cluster.codes("small", "SUSPENDED") == ["suspended_for_priority"]


def test_a_job_that_is_shrunk_again_and_again_stops_growing_until_the_demand_changes(monkeypatch):
    def allocate_in_a_cycle(claims, *arguments, **options):
        is_grown = any(len(claim.staying) - claim.joining == 2 for claim in claims)
        return allocate(
            [replace(c, requested_ranks=1, max_ranks=1) if is_grown else c for c in claims], *arguments, **options
        )

    with shared_cluster(a=3) as cluster:
        cluster.submit("job", 2, 1)
        with monkeypatch.context() as patch:
            patch.setattr(scheduler, "allocate", allocate_in_a_cycle)
            cluster.advance(30, 10)
            assert cluster.stays_constant()
            assert cluster.trains("job") == 1
        cluster.submit("other")
        cluster.reach(job=2, other=1)


def test_a_failure_is_handled_without_waiting_for_a_scheduling_pass(monkeypatch):
    with shared_cluster(a=8) as cluster:
        cluster.submit("failing", 2, 1)
        cluster.reach(failing=2)
        cluster.advance()
        cluster.submit("other", 2)
        cluster.turn()  # launches the other job, whose changed claim requires a new pass
        cluster.world.kill_rank(min(cluster.world.of["failing"]))
        phases = []

        def record_phase(*arguments, **options):
            phases.append(cluster.row("failing").phase)
            return allocate(*arguments, **options)

        monkeypatch.setattr(scheduler, "allocate", record_phase)
        cluster.turn()
        assert phases == ["REGROUPING"]


def test_ranks_get_their_plan_before_their_status_is_stored(monkeypatch):
    with shared_cluster(a=1) as cluster:
        is_sent = []

        def note_plan(writer, snapshot, seen):
            if snapshot.generation and snapshot.generation.addresses:
                is_sent.append(all(host.plan for host in cluster.world.hosts.values()))

        monkeypatch.setattr(StatusWriter, "show_ranks", note_plan)
        cluster.submit("job")
        cluster.reach(job=1)
        assert set(is_sent) == {True}
