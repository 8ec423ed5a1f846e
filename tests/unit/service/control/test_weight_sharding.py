"""Validation and scheduling of jobs with weight sharding (ZeRO-3) or a chosen transport."""

from dataclasses import replace
from itertools import product
from math import ceil

import pytest

from service.admission.sizing import check_layout_request
from service.control.policies.balance import assign_evenly, assign_micro_batches
from service.control.scheduling.claims import Offer
from service.control.scheduling.degraded_layout import find_degraded_layout, shrink_layout
from service.control.scheduling.speedup import StepDivision, predict_sizes
from service.control.state.features import find_missing_support
from service.control.state.job import Snapshot
from service.control.state.observation import Capacity, Node, Seen
from service.control.state.replicas import locate_partition
from tests.support.builders import at, host, job, live, report, spec
from tests.support.messages import has_code
from tests.unit.service.control.scheduling.builders import ELASTIC, FIFO, claim, fifo_claim, offers_for
from tests.unit.service.control.test_layout_change import get_commands, new
from tests.unit.service.control.test_regroup import again, running, states, trains, turn
from workers.common.jobfolder.names import did_you_mean
from workers.common.messages.reason import kind_of
from workers.common.spec.errors import format_errors
from workers.common.spec.model import Layout
from workers.common.spec.validation import SpecDraft
from workers.common.wire.features import Feature

RELEASED_FEATURES = set(Feature) - {Feature.WEIGHT_SHARDING, Feature.HCCL}


def sharded(weights=2, ranks=4, shards=None, **fields):
    layout = {"weights": weights} | fields.pop("layout", {})
    return spec(execution="blocks", layout=layout, ranks={"initial": ranks}, shards=shards, **fields)


def submit(**fields):
    common = {"name": "job", "bundle": spec().bundle}
    program = {} if "script" in fields else {"program": "p:b", "shard_batch": 1, "steps": 1, "execution": "blocks"}
    return SpecDraft.of(common | program | fields)


@pytest.mark.parametrize(
    ("fields", "code", "arguments"),
    [
        ({"layout": {"weights": 2}, "execution": "graph"}, "layout_weights_graph", {"value": 2}),
        ({"layout": {"weights": 2, "choice": "auto"}, "execution": "graph"}, "layout_weights_graph", {}),
        ({"layout": {"weights": 2}, "script": "train.py"}, "script_program_field", {"field": "layout"}),
        ({"layout": {"weights": 2, "speeds": "2-1"}}, "layout_weights_speeds", {"value": "2-1"}),
        ({"layout": {"weights": 4}, "shards": 3}, "layout_weights_idle", {"shards": 3, "least": 4}),
        ({"layout": {"weights": 2, "optimizer": 2}, "shards": 3}, "layout_weights_idle", {"least": 4}),
        ({"layout": {"weights": 4}, "shards": 7, "ranks": {"max": 8}}, "shards_below_ranks", {"most": 8}),
        ({"layout": "FSDP"}, "layout_weights_degree", {}),
        ({"layout": {"zero3": 2}}, "field_misspelled", {"name": "layout.weights"}),
        ({"ZeRO-3": True}, "field_misspelled", {"name": "layout.weights"}),
        ({"fsdp": 8}, "field_misspelled", {"name": "layout.weights"}),
        ({"hccl": True}, "field_misspelled", {"name": "transport"}),
        ({"transport": "hccl"}, "transport_needs_npu", {"kind": "CPU"}),
        ({"transport": "hccl", "resources": {"npu": 0.5}}, "transport_shared_npu", {"value": 0.5}),
        ({"transport": "hccl", "resources": {"npu": 1}, "script": "train.py"}, "transport_script", {}),
    ],
)
def test_an_invalid_spec_gets_one_error_with_a_remedy(fields, code, arguments):
    errors = submit(**fields).errors
    assert len(errors) == 1, errors
    assert has_code(format_errors(errors), code, **arguments), errors


def test_each_rank_gets_a_micro_batch_by_default():
    draft = submit(weight_sharding=4, ranks={"max": 8}, transport="hccl", resources={"npu": 1})
    fields = draft.fields
    assert (draft.errors, fields.first_ranks, fields.micro_batch_count, fields.busy_ranks) == ((), 4, 8, 8)
    assert has_code(did_you_mean("fsdp", Layout.model_fields), "did_you_mean", name="weights")


def test_a_live_change_is_checked_against_the_fixed_fields():
    assert check_layout_request("j", sharded(), Layout(weights=4), None) is None
    assert kind_of(check_layout_request("j", spec(), Layout(weights=2), None)) == "layout_weights_graph"
    few = sharded(1, shards=2, layout={"stages": 2})
    assert kind_of(check_layout_request("j", few, Layout(weights=4), None)) == "layout_weights_idle"


def test_whole_rounds_cost_no_time():
    for weights, copies, count in product((2, 3, 4), (1, 2, 3, 5), range(1, 41)):
        if count >= weights * copies:
            shares = assign_evenly(sharded(weights, weights * copies, count), weights * copies)
            assert (len(shares), sum(shares)) == (copies, count)
            assert min(shares) >= weights
            assert sum(share % weights > 0 for share in shares) <= 1
            assert ceil(max(shares) / weights) == ceil(count / weights / copies)


def test_ranges_are_subtrees_if_that_is_free():
    assert assign_evenly(sharded(4, 8, 12), 8) == (8, 4)
    assert assign_evenly(sharded(4, 12, 28), 12) == (8, 8, 12)


def test_standbys_slow_copies_and_degraded_copies_get_fewer_rounds():
    assert assign_evenly(sharded(2, 4, 6, redundancy=1), 4) == (6, 0)
    measured = sharded(4, 8, 24, balance="measured")
    assert assign_micro_batches(measured, [4, 4], [0.1, 0.2]) == (16, 8)
    assert assign_micro_batches(measured, [4, 2], [0.0, 0.0]) == (16, 8)


def test_only_rank_counts_that_save_a_round_are_faster():
    sizes = predict_sizes(StepDivision.of(sharded(2, 8, 8)), 2, 8, 2, ())
    assert [(size.ranks, size.on_one_node) for size in sizes] == [(2, 4), (4, 2), (8, 1)]


@pytest.mark.parametrize(
    ("layout", "ranks", "expected"),
    [
        ({"weights": 4}, 3, {"weights": 3}),
        ({"weights": 2, "optimizer": 2}, 3, {"weights": 2}),
        ({"weights": 4, "stages": 2}, 7, {"weights": 3, "stages": 2}),
        ({"weights": 2, "tensor": 2, "stages": 2}, 3, {"stages": 3}),
    ],
)
def test_a_degraded_replica_has_fewer_weight_shards(layout, ranks, expected):
    assert shrink_layout(Layout(**layout), ranks) == Layout(**expected)


def test_after_a_refusal_only_larger_groups_are_tried():
    state = job(spec=sharded(4, layout={"min": 1}), refused_layout=Layout(weights=2, min=1))
    assert [find_degraded_layout(state, ranks) for ranks in (1, 2, 3)] == [None, None, Layout(weights=3, min=1)]


def test_ranks_are_shown_with_their_weight_shard():
    meshes = [locate_partition(rank, 7, Layout(weights=2, stages=2), Layout(weights=3)) for rank in range(7)]
    assert [f"{mesh.stage}{mesh.weight_rank}" for mesh in meshes] == ["00", "01", "10", "11", "00", "01", "02"]


@pytest.mark.parametrize("config", [FIFO, ELASTIC])
@pytest.mark.parametrize(("cpus", "expected"), [((6, 6), [4, 4]), ((3, 5), [3, 5])])
def test_a_group_gets_one_node_if_it_can(config, cpus, expected):
    capacity = Capacity(tuple(Node(name, name, {"CPU": count}) for name, count in zip("ab", cpus, strict=True)))
    group = fifo_claim(Snapshot(job(spec=sharded(4, 8)), None, ()), at(1)).group
    [offer] = offers_for([claim("j", 8, replica=4, group=group)], capacity, config).values()
    assert [offer.nodes.count(name) for name in "ab"] == expected


def test_a_replacement_rejoins_the_group_on_its_node():
    places = {1: ("a", 0), 4: ("b", 1), 5: ("a", 1), 6: ("b", 0)}
    hosts = tuple(replace(host(number), node=node, mesh_position=index) for number, (node, index) in places.items())
    state = running(spec=sharded(), next_host=7)
    seen = trains(1, 4) | trains(5, 6, state="ready", generation=0, received=0)
    decision = turn(state, live(hosts=(1, 4), layout=state.spec.layout), hosts, seen)
    assert decision.next.hosts == (1, 5, 6, 4)


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"layout": {"weights": 2}}, "weights_node_too_old"),
        ({"transport": "hccl"}, "hccl_node_too_old"),
        ({"transport": "host"}, None),
        ({}, None),
    ],
)
def test_a_host_of_release_0_3_0_is_refused_only_for_what_it_would_ignore(fields, code):
    state = job(spec=spec(execution="blocks", resources={"npu": 1}, **fields))
    why = find_missing_support(state, Seen({1: report(1, features=RELEASED_FEATURES)}), 1)
    assert (why and kind_of(why)) == code
    assert find_missing_support(state, Seen({1: report(1)}), 1) is None


def test_ranks_of_release_0_3_0_keep_training_in_their_layout():
    state = running(spec=spec(execution="blocks"), desired_layout=Layout(weights=2))
    seen = new(1) | {2: report(2, features=RELEASED_FEATURES)}
    decision = turn(state, live(), (host(1), host(2)), seen)
    assert (decision.next, kind_of(decision.job.reason)) == (None, "layout_waits_for_upgrade")
    assert get_commands(decision, seen) == {}
    assert not again(decision, seen).events, "the user is told once"
    assert decision.job.in_full_layout().spec.layout.weights == 2, "a resumed job has the layout"


def test_an_additional_host_of_release_0_3_0_is_replaced():
    state = running(spec=spec(execution="blocks"), desired_layout=Layout(weights=2))
    offer = Offer(("b",), "")
    launched = turn(state, live(hosts=(1,)), (host(1),), new(1), offer=offer)
    decision = again(launched, new(1) | {4: report(4, "compiling", features=RELEASED_FEATURES)}, offer=offer)
    assert states(decision) == {1: "WANTED", 4: "DOOMED"}
    assert any(has_code(event.text, "weights_node_too_old") for event in decision.events)
