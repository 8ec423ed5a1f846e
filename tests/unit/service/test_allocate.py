"""FIFO capacity allocation without double booking, and shortage messages."""

import time
from dataclasses import replace

from service.control.scheduling.allocate import Claim, allocate, claim_of
from service.control.state.job import Phase, Snapshot
from service.control.state.observation import Capacity, Node
from tests.builders import at, capacity, host, job, live, spec
from tests.messages import has_code
from workers.spec.model import Resources


def claim(job: str, most: int, held: tuple[str, ...] = (), **resources: float) -> Claim:
    return Claim(job, Resources.model_validate({"cpu": 1, **resources}), most, held)


def test_capacity_is_allocated_first_come_first_served() -> None:
    offers = allocate([claim("x", 3), claim("y", 3)], capacity(a=2, b=2))
    assert sorted(offers["x"].nodes) == ["a", "a", "b"]
    assert len(offers["y"].nodes) == 1


def test_allocated_capacity_is_not_offered() -> None:
    offers = allocate([claim("x", 0, ("a", "a")), claim("y", 2)], capacity(a=2, b=1))
    assert offers["y"].nodes == ("b",)


def test_dead_nodes_offer_nothing() -> None:
    nodes = Capacity((Node("a", "node-a", {"CPU": 4}, is_alive=False), Node("b", "node-b", {"CPU": 1})))
    assert allocate([claim("x", 4)], nodes)["x"].nodes == ("b",)


def test_shortage_lists_the_free_capacity_per_node() -> None:
    offers = allocate([claim("x", 0, ("a",)), claim("y", 3)], capacity(a=1, b=0))
    assert offers["y"].text == "{cpu 1}; free: node-a cpu 0; node-b cpu 0"


def waiting(job: str, ranks: int) -> Claim:
    return Claim(job, Resources(cpu=1), ranks, (), least=ranks)


def test_capacity_is_reserved_for_the_oldest_waiting_job() -> None:
    offers = allocate([claim("x", 0, ("a", "a")), waiting("large", 3), waiting("small", 1)], capacity(a=4))
    assert len(offers["large"].nodes) == 2
    assert offers["small"].nodes == ()
    assert has_code(offers["small"].text, "kept_for", jobs="large")


def test_parked_job_precedes_older_waiting_jobs() -> None:
    """Otherwise each job waits for the other's capacity until the parked one times out."""
    parked = Claim("parked", Resources(cpu=1), 2, ("a", "a"), lacks=1)
    offers = allocate([waiting("older", 3), parked], capacity(a=4))
    assert (len(offers["parked"].nodes), len(offers["older"].nodes)) == (1, 1), "and no more than it needs"


def test_capacity_for_a_parked_job_is_reclaimed_from_borrowers() -> None:
    """Otherwise its ranks would stall until they time out."""
    parked = Claim("parked", Resources(cpu=1), 2, ("a",), lacks=2)
    grown = Claim("grown", Resources(cpu=1), 0, ("a", "a", "a"), lent=("a", "a"))
    assert allocate([parked, grown], capacity(a=5))["grown"].asked_back == 1
    assert allocate([parked, grown], capacity(a=6))["grown"].asked_back == 0


def test_capacity_for_a_parked_job_is_reserved_during_backoff() -> None:
    state = job(Phase.REGROUPING, spec=spec(ranks={"initial": 2, "min": 2}), not_before=at(5))
    parked = claim_of(Snapshot(state, live(parked_at=at(0)), (host(1),)), at(1))
    offers = allocate([waiting("older", 1), parked], capacity(a=2))
    assert offers["older"].nodes == ()


def test_parked_job_that_cannot_resume_blocks_no_others() -> None:
    parked = Claim("parked", Resources(cpu=1), 2, ("a", "a"), lacks=2)
    offers = allocate([waiting("older", 1), parked], capacity(a=3))
    assert (len(offers["parked"].nodes), len(offers["older"].nodes)) == (0, 1)


def test_capacity_beyond_full_replicas_goes_to_other_jobs_first() -> None:
    """A layout change could use that capacity, but the job does not need it."""
    chosen = spec(layout={"choice": "auto", "tensor": 2}, ranks={"initial": 3, "max": 3})
    state = job(Phase.RUNNING, spec=chosen)
    older = claim_of(Snapshot(state, live(), (host(1), host(2))), at(1))
    assert allocate([older], capacity(a=3))["j1"].nodes == ("a",)
    offers = allocate([older, waiting("other", 1)], capacity(a=3))
    assert (offers["j1"].nodes, offers["other"].nodes) == ((), ("a",))


def test_infeasible_job_blocks_no_others() -> None:
    offers = allocate([claim("x", 0, ("a", "a", "a")), waiting("many", 16), waiting("fits", 1)], capacity(a=4))
    assert offers["many"].nodes == ()
    assert has_code(offers["many"].text, "whole_cluster", ranks=4)
    assert offers["fits"].nodes == ("a",)


def test_empty_cluster_is_reported() -> None:
    assert "no node" in allocate([claim("x", 1)], Capacity())["x"].text


def test_custom_resources_count() -> None:
    nodes = Capacity((Node("a", "node-a", {"CPU": 4, "NPU": 1}),))
    assert allocate([claim("x", 3, npu=1)], nodes)["x"].nodes == ("a",)


def test_fractional_cpus_add_up_exactly() -> None:
    claims = [Claim("j", Resources(cpu=0.1), 30, ())]
    assert len(allocate(claims, Capacity((Node("a", "a", {"CPU": 2.0}),)))["j"].nodes) == 20


def test_allocation_is_fast_with_a_thousand_waiting_jobs() -> None:
    cluster = capacity(**{f"n{number}": 4 for number in range(50)})
    lenders = [replace(claim(node.id, 0, (node.id,) * 4), lent=(node.id,)) for node in cluster.nodes]
    began = time.process_time()
    offers = allocate([*lenders, *[waiting(f"w{number}", 60) for number in range(1000)]], cluster)
    assert time.process_time() - began < 4, "in each turn in which a single job changed"
    assert not any(offer.asked_back for offer in offers.values()), "all that is lent is too little for one of them"
