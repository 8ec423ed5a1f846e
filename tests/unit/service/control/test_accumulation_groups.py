"""The choice of the accumulation group size, and how the controller, admission and the planner follow it."""

from dataclasses import replace

import pytest

from api.finetune.accumulation import keep_accumulation
from service.admission.sizing import check_layout_request, check_scale_request
from service.control.policies.balance import assign_evenly, assign_micro_batches
from service.control.scheduling.speedup import StepDivision
from service.planning.accumulation import Accumulation, choose_group_size, count_gradient_copies
from tests.unit.service.control.test_weight_sharding import sharded, submit
from workers.common.messages.reason import kinds_in
from workers.common.spec.model import Layout


@pytest.mark.parametrize(
    ("count", "replicas", "width", "size"),
    [(1024, 8, 1, 32), (1024, 6, 1, 32), (768, 8, 1, 32), (1024, 1, 8, 128), (4096, 32, 8, 32), (1000, 2, 3, 128)],
)
def test_the_chosen_size_leaves_at_most_four_copies_also_after_a_loss(count, replicas, width, size):
    job = Accumulation(count, replicas, width)
    least = max(1, replicas - 1)
    assert choose_group_size(job, least, replicas, room=0) == size
    for copies in replicas, least:
        assert count_gradient_copies(replace(job, model_copies=copies, group_size=size)) <= 4
    assert choose_group_size(job, least, replicas, room=12) == 1


def test_the_size_is_smaller_if_replicas_would_be_idle():
    assert choose_group_size(Accumulation(1024, 8, 1), 7, 64, room=0) == 16
    assert Accumulation(800, 8, 1, choose_group_size(Accumulation(800, 8, 1), 7, 8, room=0)).count_rounds() <= 112


def test_replicas_get_whole_groups():
    job = sharded(1, 3, 30, accumulation_group_size=4, balance="measured")
    assert assign_evenly(job, 3) == (12, 12, 6)
    assert assign_micro_batches(job, [1, 1, 1], [0.1, 0.2, 0.4]) == (20, 8, 2)
    assert [StepDivision.of(job).count_micro_batches(ranks) for ranks in (1, 4, 7, 8)] == [30, 8, 8, 4]
    assert assign_evenly(sharded(8, 16, 40, accumulation_group_size=4), 16) == (16, 24)


def test_more_replicas_than_groups_are_refused():
    job = sharded(2, 8, 16, accumulation_group_size=4)
    assert "groups_below_ranks" in kinds_in(check_scale_request("j1", job, 10))
    assert "groups_below_ranks" in kinds_in(check_layout_request("j1", job, Layout(), None))
    assert check_layout_request("j1", job, Layout(stages=2), None) is None


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"shards": 16, "accumulation_group_size": 6}, "power_of_two"),
        ({"shards": 16, "accumulation_group_size": 8, "ranks": {"initial": 3}}, "groups_below_ranks"),
        ({"script": ["train.py"], "elastic": True, "accumulation_group_size": 2}, "script_program_field"),
    ],
)
def test_invalid_sizes_are_refused(fields, code):
    [error] = submit(**fields).errors
    assert code in kinds_in(error["problem"])


def test_a_resumed_job_keeps_its_size_unless_it_has_its_own():
    field = "accumulation_group_size"
    assert [keep_accumulation(spec, {field: 8})[field] for spec in ({}, {field: 1})] == [8, 1]
    assert keep_accumulation({}, {}) == {}
