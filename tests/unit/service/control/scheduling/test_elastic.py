"""The elastic policy, the step time model, and the rules for scripts."""

from collections import Counter
from dataclasses import replace

import pytest

from service.control.scheduling.allocate import allocate
from service.control.scheduling.claims import Constraint, claim_of
from service.control.scheduling.speedup import StepDivision, add_measurement, predict_sizes
from service.control.state.job import Phase, Snapshot, StepTime
from service.control.state.observation import Capacity, Node
from tests.support.builders import at, capacity, host, job, live, spec
from tests.support.messages import has_code
from tests.unit.service.control.scheduling.builders import ELASTIC, claim, config, offers_for, sized, team

LINEAR = StepTime(1, 1, 8.0, 1.0)
TWO_MICRO_BATCHES = StepTime(1, 1, 2.0, 1.0)


def assign(claims, cluster, settings=ELASTIC):
    return {name: offer.ranks for name, offer in offers_for(claims, cluster, settings).items()}


def test_only_sizes_that_shorten_a_step_are_predicted():
    known = (StepTime(2, 1, 3.5, 1.0), StepTime(2, 2, 5.0, 1.0))
    sizes = predict_sizes(StepDivision(6, 1, 1, 0), 1, 6, 2, known)
    assert sizes == ((1, 6.0, 6.0), (2, 3.5, 5.0), (3, 2.5, 4.0), (6, 1.5, 3.0))


def test_one_node_has_no_advantage_until_a_job_has_run_across_nodes():
    sizes = predict_sizes(StepDivision(8, 4, 4, 0), 4, 8, 8, (StepTime(8, 1, 0.2, 0.025),))
    assert sizes == ((4, 0.2, 0.2), (8, 0.2, 0.2))


def test_measurement_noise_is_ignored():
    known = (LINEAR,)
    assert add_measurement(known, replace(LINEAR, step=8.5)) is known
    assert add_measurement(known, replace(LINEAR, step=9.5)) == (replace(LINEAR, step=9.5),)


def test_the_job_with_the_better_speedup_gets_the_ranks():
    poor = sized(claim("poor", 1, 8, on="a"), LINEAR, StepTime(2, 1, 7.5, 1.0), StepTime(4, 1, 7.4, 1.0))
    assert assign([poor, sized(claim("good", 1, 8, on="a"), LINEAR)], capacity(a=9)) == {"poor": 1, "good": 8}


def test_the_job_with_less_work_left_gets_the_ranks():
    claims = [sized(claim(name, 1, 8, on="a"), LINEAR, steps=steps) for name, steps in (("long", 1e6), ("short", 1e3))]
    assert assign(claims, capacity(a=9)) == {"long": 1, "short": 8}


def test_a_small_difference_in_remaining_work_moves_no_rank():
    def assign_with(steps):
        holder = claim("holder", 1, 2, on="aa")
        other = claim("other", 1, 2, on="a")
        return assign(
            [sized(holder, TWO_MICRO_BATCHES, steps=steps), sized(other, TWO_MICRO_BATCHES, steps=1e4)], capacity(a=3)
        )

    assert assign_with(1.1e4) == {"holder": 2, "other": 1}
    assert assign_with(1e5) == {"holder": 1, "other": 2}


def test_a_job_that_ends_before_new_ranks_could_start_does_not_grow():
    assert assign([sized(claim("j", 1, 1, 8, on="a"), LINEAR, steps=2.0)], capacity(a=8)) == {"j": 1}


def test_ranks_beyond_the_request_need_a_settled_job_and_a_speedup():
    grown = claim("j", 1, 1, 8, on="aaaaaaaa")
    assert assign([sized(claim("j", 1, 1, 8, on="a"), LINEAR, is_settled=False)], capacity(a=8)) == {"j": 1}
    offer = offers_for([sized(grown, StepTime(4, 1, 2.0, 1.0), StepTime(8, 1, 2.1, 1.0))], capacity(a=8), ELASTIC)["j"]
    assert offer.ranks == 4
    assert has_code(offer.why, "released_for_speed", ranks="4 ranks")


def test_a_job_gets_its_request_from_idle_capacity_even_without_a_speedup():
    assert assign([sized(claim("j", 1, 3, 4))], capacity(a=8)) == {"j": 3}


def test_a_waiting_job_is_told_when_the_free_capacity_goes_to_another():
    offers = offers_for([claim("urgent", priority="urgent"), claim("one"), claim("two", 2)], capacity(a=1), ELASTIC)
    assert [has_code(offers[name].text, "kept") for name in ("one", "two")] == [True, False]


def test_new_jobs_are_packed_onto_few_nodes():
    offers = offers_for(
        [claim("x", on="b"), sized(claim("y", 1, 3)), sized(claim("z", 5))], capacity(a=4, b=4, c=4), ELASTIC
    )
    assert (offers["y"].nodes, offers["z"].nodes) == (tuple("bbb"), tuple("aaaac"))


def test_a_communication_heavy_job_moves_to_one_node_and_stays_small():
    times = StepTime(1, 1, 8.0, 1.0), StepTime(8, 2, 4.0, 1.0)
    offer = offers_for([sized(claim("j", 1, 8, on="aaabbbcc"), *times)], capacity(a=4, b=4, c=4), ELASTIC)["j"]
    assert (offer.ranks, offer.nodes, offer.released) == (4, ("a",), (3, 4, 5, 6, 7))
    settled = offers_for([sized(claim("j", 1, 8, on="aaaa"), *times)], capacity(a=4, b=4, c=4), ELASTIC)["j"]
    assert (settled.nodes, settled.released) == ((), ())


def test_a_starting_job_whose_minimum_is_within_quota_is_not_suspended():
    """It would start again with the same ranks, and be suspended again."""
    state = job(Phase.LAUNCHING, spec=spec(ranks={"initial": 4, "min": 1}), team="owners")
    starting = claim_of(Snapshot(state, live(hosts=(1, 2, 3, 4)), tuple(map(host, (1, 2, 3, 4)))), ELASTIC, at(0))
    offers = offers_for([starting, claim("urgent", 2, priority="urgent")], capacity(a=4), config(team("owners", 3)))
    assert not offers["j1"].suspends


@pytest.mark.parametrize(
    ("resume", "is_resumable", "expected"),
    [("auto", False, False), ("auto", True, True), ("muster", False, False), ("muster", True, True)],
)
def test_a_script_is_preemptible_only_if_muster_can_resume_it(resume, is_resumable, expected):
    script = spec(script="train.py", program=None, shard_batch=None, steps=None, shards=None, resume=resume)
    snapshot = Snapshot(job(Phase.RUNNING, spec=script), live(), (host(1), host(2)), is_resumable=is_resumable)
    urgent = claim("urgent", 2, priority="urgent")
    assert offers_for([claim_of(snapshot, ELASTIC, at(0)), urgent], capacity(a=2), ELASTIC)["j1"].suspends is expected


def test_a_job_that_cannot_be_suspended_does_not_borrow_guaranteed_quota():
    settings = config(team("owners", 3))
    claims = [claim(name, is_preemptible=False, created=float(number)) for number, name in enumerate("xy")]
    allocation = allocate(claims, capacity(a=4), settings)
    assert allocation.offers["x"].nodes == ("a",)
    assert [(item.job, hold) for item, hold in allocation.queue] == [("y", "reservation")]


@pytest.mark.parametrize(("max_seconds", "starts"), [(None, False), (700.0, False), (500.0, True)])
def test_it_backfills_only_if_its_max_runtime_ends_before_the_head_can_start(max_seconds, starts):
    claims = [
        claim("running", 2, on="aa", seconds_left=600.0),
        claim("head", 4, ticket=1.0),
        claim("script", is_preemptible=False, max_seconds=max_seconds),
    ]
    assert bool(offers_for(claims, capacity(a=4), ELASTIC)["script"].nodes) is starts


@pytest.mark.parametrize(
    ("chip", "ranks", "counts"),
    [("910A", 4, [4]), ("910ProB", 6, [2, 2, 2]), ("910A", 12, [4, 4, 4]), ("910A", 5, []), ("910B3", 12, [4, 8])],
)
def test_scripts_get_the_rank_counts_per_node_that_hccl_allows(chip, ranks, counts):
    nodes = tuple(Node(name, name, {"CPU": 8, "NPU": 8}, labels={"npu-type": f"Ascend {chip}"}) for name in "abc")
    script = claim("script", ranks, resources={"npu": 1}, is_script=True, constraint=Constraint("npu"))
    assert sorted(Counter(offers_for([script], Capacity(nodes), ELASTIC)["script"].nodes).values()) == counts


def test_a3_nodes_are_not_mistaken_for_the_910a():
    nodes = (Node("a", "a", {"CPU": 16, "NPU": 16}, labels={"npu-type": "Ascend910"}),)
    script = claim("script", 16, resources={"npu": 1}, is_script=True, constraint=Constraint("npu"))
    assert offers_for([script], Capacity(nodes), ELASTIC)["script"].nodes == ("a",) * 16
