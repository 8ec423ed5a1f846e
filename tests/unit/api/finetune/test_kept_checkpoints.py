"""The checkpoints that pretraining jobs, their branches and their clones keep, and the notes on their storage."""

from dataclasses import replace

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from api.finetune.kept_checkpoints import count_kept, explain_count, format_size, update_kept_steps
from service.control.state.features import find_missing_support
from service.control.state.observation import Seen
from tests.support import builders
from tests.unit.api.finetune.test_pretrain_request import build
from tests.unit.api.rest.routes.test_branches import create_parent, list_messages
from workers.common.jobfolder.jobfile import changed
from workers.common.messages.reason import Reason, kind_of
from workers.common.spec.validation import SpecDraft
from workers.common.storage.checkpoints.lineage import Checkpoint, select_kept
from workers.common.wire.features import Feature
from workers.numerics.policies.lr_schedule import Schedule
from workers.recipes.finetune.components import select_schedule_options
from workers.recipes.finetune.parsing import read_params

STEPS = st.integers(1, 2000) | st.integers(1, 10**7)
LENGTHS = st.none() | st.floats(0, 0.999) | st.integers(0, 50_000)


def read(spec):
    return SpecDraft.of(spec).fields


def list_retained(spec, steps, first=None):
    """Return those of `steps` that retention keeps although they are not recent."""
    saved = [Checkpoint(step, int(step != first), step, {}) for step in steps]
    policy = read(spec).checkpoint
    return sorted(select_kept(saved, (), policy.keep_every, policy.keep_at))


def check_bounded(spec):
    policy = read(spec).checkpoint
    schedule = Schedule(**{"steps": spec["steps"]} | select_schedule_options(read_params(spec["params"])))
    start = spec["steps"] - schedule.cooldown_steps
    assert (policy.keep_every, max(policy.keep_at, default=0)) == (0, start)
    assert min(start // 100, 5) <= len(set(policy.keep_at)) <= 5
    assert [*map(kind_of, explain_count(read(spec)))] == ["pretrain_checkpoint_count"]


@settings(max_examples=100, deadline=None)
@given(STEPS, STEPS, st.sampled_from(["wsd", "cosine", "linear", "constant"]), LENGTHS, LENGTHS)
@example(238_419, 500_000, "wsd", None, 0.99)
def test_at_most_five_are_kept_up_to_the_start_of_the_cooldown(steps, extended, schedule, warmup, cooldown):
    spec, _ = build(steps=steps, schedule=schedule, warmup=warmup, cooldown=cooldown)
    check_bounded(spec)
    check_bounded(update_kept_steps(read(spec), spec | {"steps": extended}))


def test_an_interval_also_keeps_the_start_of_the_cooldown():
    spec, _ = build(steps=9999, keep_every=3000)
    assert list_retained(spec, range(1, 9999)) == [3000, 6000, 7999, 9000]
    assert "keep_at" not in build(steps=10_000, keep_every=2000)[0]["checkpoint"], "nodes of 0.4.0 can run it"
    spec, notes = build(steps=9999, keep_every=0)
    assert (list_retained(spec, range(1, 9999)), notes[-1]) == ([], "pretrain_cooldown_not_kept")


@pytest.mark.parametrize(
    ("parent", "changes", "expected"),
    [
        ({}, [], [320, 640, 960, 1280, 1600]),
        ({}, ["checkpoint.keep_at=[5]"], [5]),
        ({}, ["checkpoint.keep_every=700"], [700, 1400, 1600]),
        ({"overrides": ["checkpoint.keep_at=[7, 9]"]}, [], [7, 9]),
        ({"keep_every": 300}, [], [300, 600, 900, 1200, 1500, 1600, 1800]),
        ({"keep_every": 700, "overrides": ["checkpoint.keep_at=[]"]}, [], [700, 1400, 1600]),
        ({"keep_every": 400}, ["checkpoint.keep_every=0"], []),
        ({"keep_every": 0}, [], []),
    ],
    ids=["default", "new list", "new interval", "own list", "own interval", "0.4.0", "turned off", "stays off"],
)
def test_an_extension_replaces_only_the_default(parent, changes, expected):
    spec, _ = build(steps=1000, **parent)
    extended = update_kept_steps(read(spec), changed(spec, ["steps=2000", *changes]))
    assert list_retained(extended, range(1, 2000)) == expected


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 40), st.lists(st.integers(1, 120), max_size=5), st.none() | st.integers(1, 99))
def test_the_stated_count_is_what_retention_keeps(interval, steps, first):
    spec = {"steps": 100, "checkpoint": {"keep_every": interval, "keep_at": steps}}
    assert count_kept(read(spec), first) == len(list_retained(spec, range(first or 1, 100), first))


@pytest.mark.slow
def test_a_branch_and_a_clone_move_the_kept_steps_and_state_their_storage(bench):
    job = create_parent(bench, spec={"checkpoint": {"keep_at": [160, 320, 480, 640, 800]}})
    resumed = {"steps": 500_000, "start_from": {"job": job, "step": 800}}
    for path, body in (("branch", {"tokens": "2B"}), ("clone", resumed), ("clone?dry_run=true", resumed)):
        done = bench.user.post(f"/v1/jobs/{job}/{path}", json=body).json()
        assert done["spec"]["checkpoint"]["keep_at"] == [80_000, 160_000, 240_000, 320_000, 400_000]
        notes = list_messages(done["warnings_parts"])
        assert notes["pretrain_checkpoint_count"] == {"count": 9, "kept": 6}, "with the copy, and three recent ones"
        assert notes["pretrain_checkpoint_size"] == {"total": "45 B", "count": 9, "size": "5 B"}


@pytest.mark.parametrize(
    ("size", "text"), [(5, "5 B"), (999_600, "1 MB"), (98_288_824_320, "98.3 GB"), (49 * 10**12, "49 TB")]
)
def test_a_size_has_three_digits(size, text):
    assert format_size(size) == text


def test_a_host_of_release_0_4_0_gets_no_job_with_listed_steps():
    job = builders.job(spec=builders.spec(checkpoint={"keep_at": [3]}))
    old = Seen({1: builders.report(1, features=set(Feature) - {Feature.PRETRAINING_OPTIONS})})
    assert find_missing_support(job, old, 1) == Reason.of("argument_node_too_old", name="checkpoint.keep_at")
    assert find_missing_support(replace(job, spec=builders.spec(checkpoint={"keep_every": 3})), old, 1) is None
    assert find_missing_support(job, Seen({1: builders.report(1)}), 1) is None
