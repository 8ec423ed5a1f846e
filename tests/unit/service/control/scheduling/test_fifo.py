"""The FIFO policy, capacity accounting without double booking, and shortage messages."""

from dataclasses import replace

from service.control.scheduling.shortage import describe_units
from service.control.state.job import Host, Phase, Snapshot
from service.control.state.observation import Capacity, Node
from tests.support.builders import at, capacity, host, job, live, spec
from tests.support.messages import has_code
from tests.unit.service.control.scheduling.builders import claim, fifo_claim, offers_for
from workers.common.spec.model import UNIT


def test_capacity_is_allocated_first_come_first_served():
    offers = offers_for([claim("x", 1, 3), claim("y", 1, 3)], capacity(a=2, b=2))
    assert offers["x"].nodes == ("a", "b", "a")
    assert offers["y"].nodes == ("b",)


def test_allocated_capacity_is_not_offered():
    assert offers_for([claim("x", on="aa"), claim("y", 1, 2)], capacity(a=2, b=1))["y"].nodes == ("b",)


def test_capacity_of_a_leaving_rank_is_not_offered_until_it_has_exited():
    offer = offers_for([claim("x", on="a", leaving=("a",)), claim("y")], capacity(a=2))["y"]
    assert (offer.nodes, offer.ranks) == ((), 1)
    assert has_code(offer.text, "held_by_release")


def test_dead_nodes_offer_nothing():
    nodes = Capacity((Node("a", "node-a", {"CPU": 4}, is_alive=False), Node("b", "node-b", {"CPU": 1})))
    assert offers_for([claim("x", 1, 4)], nodes)["x"].nodes == ("b",)


def test_shortage_lists_the_free_capacity_per_node():
    offers = offers_for([claim("x", on="a"), claim("y", 1, 3)], capacity(a=1, b=0))
    assert offers["y"].text == "1 CPU per rank; free: 0 CPUs on node-a; 0 CPUs on node-b"
    units = {"CPU": UNIT // 2, "GPU": UNIT, "memory": UNIT << 31, "License": 3 * UNIT}
    assert describe_units(units) == "0.5 CPUs and 1 GPU and 2 GiB of memory and 3 of License"


def test_capacity_is_reserved_for_the_oldest_waiting_job():
    claims = [claim("x", on="aa"), claim("large", 3), claim("small"), claim("foreign", team="other")]
    offers = offers_for(claims[:3], capacity(a=4))
    assert offers["large"].nodes == offers["small"].nodes == ()
    assert has_code(offers["small"].text, "kept_for", jobs="large")
    urgent = [claims[0], replace(claims[1], priority=3, min_ranks=4, requested_ranks=4, max_ranks=4), claims[3]]
    foreign = offers_for([replace(urgent[0], is_protected=True, min_ranks=2), *urgent[1:]], capacity(a=4))["foreign"]
    assert has_code(foreign.text, "kept")
    assert "large" not in foreign.text, "another team's job is not named"


def test_parked_job_precedes_older_waiting_jobs():
    """Otherwise each job waits for the other's capacity until the parked one times out."""
    offers = offers_for([claim("older", 1, 3), claim("parked", 3, 4, on="aa")], capacity(a=4))
    assert (len(offers["parked"].nodes), len(offers["older"].nodes)) == (1, 1), "and no more than it needs"


def test_capacity_for_a_parked_job_is_reclaimed_from_borrowers():
    """Otherwise its ranks would stall until they time out."""
    claims = [claim("parked", 3, on="a"), claim("grown", 1, 1, 3, on="aaa")]
    assert offers_for(claims, capacity(a=5))["grown"].released == (2,)
    assert offers_for(claims, capacity(a=6))["grown"].released == ()


def test_capacity_for_a_parked_job_is_reserved_during_backoff():
    state = job(Phase.REGROUPING, spec=spec(ranks={"initial": 2, "min": 2}), not_before=at(5))
    parked = fifo_claim(Snapshot(state, live(parked_at=at(0)), (host(1),)), at(1))
    assert offers_for([claim("older"), parked], capacity(a=2))["older"].nodes == ()


def test_parked_job_that_cannot_resume_blocks_no_others():
    offers = offers_for([claim("older"), claim("parked", 4, on="aa")], capacity(a=3))
    assert (len(offers["parked"].nodes), len(offers["older"].nodes)) == (0, 1)


def test_capacity_beyond_full_replicas_goes_to_other_jobs_first():
    """A layout change could use that capacity, but the job does not need it."""
    chosen = spec(layout={"choice": "auto", "tensor": 2}, ranks={"initial": 3, "max": 3})
    older = fifo_claim(Snapshot(job(Phase.RUNNING, spec=chosen), live(), (host(1), host(2))), at(1))
    assert offers_for([older], capacity(a=3))["j1"].nodes == ("a",)
    offers = offers_for([older, claim("other", created=older.created + 1)], capacity(a=3))
    assert (offers["j1"].nodes, offers["other"].nodes) == ((), ("a",))


def test_infeasible_job_blocks_no_others():
    offers = offers_for([claim("x", on="aaa"), claim("many", 16), claim("fits")], capacity(a=4))
    assert offers["many"].nodes == ()
    assert has_code(offers["many"].text, "whole_cluster", ranks=4)
    assert offers["fits"].nodes == ("a",)


def test_fewer_ranks_are_not_advised_if_not_even_one_fits():
    offers = offers_for([claim("gpu", resources={"gpu": 1}), claim("large", resources={"cpu": 3})], capacity(a=2, b=2))
    assert has_code(offers["gpu"].text, "resource_absent", names="gpu")
    assert has_code(offers["large"].text, "rank_too_large")


def test_a_job_that_began_on_the_cpu_keeps_its_cpu_class():
    """An earlier release accepted `npu` but trained on the CPU."""
    state = job(spec=spec(resources={"npu": 1}), numeric_class={"device": "CPU Intel Xeon"})
    assert fifo_claim(Snapshot(state, live(), ()), at(1)).constraint.device == "cpu"


def test_empty_cluster_is_reported():
    assert has_code(offers_for([claim("x")], Capacity())["x"].text, "no_node")


def test_custom_resources_count():
    nodes = Capacity((Node("a", "node-a", {"CPU": 4, "NPU": 1}),))
    assert offers_for([claim("x", 1, 3, resources={"npu": 1})], nodes)["x"].nodes == ("a",)


def test_fractional_cpus_add_up_exactly():
    assert len(offers_for([claim("j", 1, 30, resources={"cpu": 0.1})], capacity(a=2))["j"].nodes) == 20


def test_extreme_resource_amounts_are_handled():
    nodes = Capacity(tuple(Node(f"n{at}", f"n{at}", {"CPU": 1, "memory": 2.0**41}) for at in range(600)))
    claims = [claim("none", 3, resources={"cpu": 0}), claim("vast", resources={"memory": 2**52})]
    offers = offers_for([*claims, claim("large", 600, resources={"memory": 2**41})], nodes)
    assert [len(offers[name].nodes) for name in ("none", "vast", "large")] == [3, 0, 600]


def test_idle_capacity_is_offered_round_robin():
    offers = offers_for([claim("x", 1, 1, 6, on="a"), claim("y", 1, 1, 6, on="a"), claim("z")], capacity(a=8))
    assert [len(offers[name].nodes) for name in ("x", "y", "z")] == [3, 2, 1]


def test_waiting_job_reclaims_only_opportunistic_ranks_and_only_for_its_minimum():
    grown = claim("x", 1, 2, 4, on="aaaa")
    waits = claim("y", 1, 2)
    assert offers_for([grown, waits], capacity(a=4))["x"].released == (3,)
    on_its_way = claim("x", 1, 2, 4, on="aaa", leaving=("a",))
    assert offers_for([on_its_way, waits], capacity(a=4))["x"].released == ()
    assert offers_for([grown, claim("y", 3)], capacity(a=4))["x"].released == ()


def test_claim_lists_staying_and_leaving_ranks():
    state = job(Phase.RUNNING, spec=spec(ranks={"initial": 2, "min": 1, "max": 8}, shards=8), aim=4)
    grown = Snapshot(state, live(hosts=(1, 2, 3, 4)), tuple(Host(number, 1, f"n{number}") for number in (1, 2, 3, 4)))
    found = fifo_claim(grown, at(1))
    assert (found.min_ranks, found.requested_ranks, found.max_ranks, found.hosts, found.leaving) == (
        1,
        2,
        8,
        (1, 2, 3, 4),
        (),
    )
    shrinks = fifo_claim(replace(grown, next=live(2, (1, 2, 3), leaving=(4,))), at(1))
    assert (shrinks.staying, shrinks.leaving) == (("n1", "n2", "n3"), ("n4",))
    pinned = fifo_claim(replace(grown, job=replace(state, desired_ranks=4)), at(1))
    assert (pinned.min_ranks, pinned.requested_ranks, pinned.max_ranks) == (4, 4, 4)
