"""The learning rates of branches and resumed clones: new minimums, skipped steps and exhausted schedules."""

import math
import shutil

import numpy as np
import pytest

from tests.support.messages import has_code
from tests.unit.api.rest.routes import test_branches
from tests.unit.api.rest.routes.test_branches import (
    branch,
    create_parent,
    list_messages,
    list_rates,
    outline,
    refuse,
    save,
)
from workers.common.jobfolder import packing
from workers.recipes.finetune import FOLDER

checked = test_branches.checked
muster = test_branches.muster
PEAK = 3e-4
COSINE = {"schedule": "cosine", "cooldown": None}
SKIPPED = [(100, 99), (200, 199), (300, 299)]


def set_floor(value):
    return [f"params.min_learning_rate={value}"]


def read_spec(bench, job):
    return bench.user.get(f"/v1/jobs/{job}").json()["spec"]


def create_skipping_parent(bench, **params):
    job = create_parent(bench, (), **params)
    for step in (400, 800, 1000):
        save(bench, job, step, SKIPPED)
    return job


@pytest.mark.parametrize(
    ("params", "floor", "derived"),
    [
        ({}, 3e-5, "schedule"),
        ({"warmup": 0}, 3e-5, None),
        ({"min_learning_rate": 3e-5}, 0, "cooldown_floor"),
        (COSINE, 1e-5, "cooldown_floor"),
    ],
)
def test_a_new_minimum_changes_only_the_cooldown(bench, params, floor, derived):
    job = create_parent(bench, (400,), **params)
    theirs = list_rates(read_spec(bench, job))
    done = branch(bench, job, cooldown=100, overrides=set_floor(floor))
    rates = list_rates(done["spec"])
    expected = [floor + (theirs[400] - floor) * math.cos(math.pi * index / 200) ** 2 for index in range(100)]
    assert np.array_equal(np.float32(rates[:400]), np.float32(theirs[:400]))
    assert rates[400:] == pytest.approx(expected)
    notes = list_messages(done["warnings_parts"])
    assert notes.get("branch_floor_derived", {}).get("name") == derived
    assert (float(notes["branch_cooldown"]["value"]), "branch_other_settings" in notes) == (floor, False)
    again = branch(bench, done["id"], cooldown=100, overrides=set_floor(params.get("min_learning_rate", 0)))
    assert list_rates(again["spec"]) == list_rates(branch(bench, job, cooldown=100)["spec"])


def test_a_cooldown_needs_a_rate_above_its_minimum(bench):
    job = create_parent(bench, min_learning_rate=3e-5, **COSINE)
    assert outline(branch(bench, job, cooldown=10)["spec"])[0] == 950
    assert outline(branch(bench, job, cooldown=10, overrides=set_floor(0))["spec"])[0] == 1000
    messages = refuse(bench, job, step=800, cooldown=10, overrides=set_floor(1e-4))
    assert ("branch_floor_too_high" in messages, messages["branch_other_steps"]["steps"]) == (True, "400")


def test_a_recipe_without_cooldown_floor_allows_only_what_it_can_express(bench, tmp_path):
    settings = shutil.copytree(FOLDER, tmp_path / "recipe") / "settings.py"
    settings.write_text(settings.read_text("utf-8").replace("cooldown_floor", "unknown"), "utf-8")
    digest, code = packing.pack(settings.parent)
    bench.user.put(f"/v1/bundles/{digest}", content=code, headers={"content-type": "application/zip"})
    body = {"step": 400, "cooldown": 100, "overrides": [*set_floor(1e-5), f"bundle={digest}"]}
    assert "cooldown_floor" not in branch(bench, create_parent(bench), **body)["spec"]["params"]
    assert "branch_floor_unsupported" in refuse(bench, create_parent(bench, **COSINE), **body)


@pytest.mark.parametrize("params", [{}, COSINE], ids=["wsd", "cosine"])
def test_a_cooldown_after_skipped_steps_is_complete_and_starts_before_the_end_of_the_decay(bench, params):
    job = create_skipping_parent(bench, **params)
    theirs = list_rates(read_spec(bench, job))
    done = branch(bench, job, cooldown=100)
    rates = list_rates(done["spec"])
    assert outline(done["spec"])[:2] == (800, 900)
    assert (rates[:798], rates[847], rates[897]) == (theirs[:798], pytest.approx(theirs[797] / 2), 0)
    assert not list_messages(done["warnings_parts"]).keys() & {"schedule_ends_early", "branch_at_minimum"}


def test_an_extension_after_skipped_steps_ends_with_its_last_update(bench):
    spec = branch(bench, create_skipping_parent(bench), tokens="8M")["spec"]
    rates = list_rates(spec)
    assert (outline(spec), rates[1597], rates[1996] > 0, rates[1997]) == ((800, 2000, 50, 400), PEAK, True, 0)
    assert "branch_decay_ended" in refuse(bench, create_skipping_parent(bench, **COSINE), tokens="8M")


def test_a_branch_of_a_schedule_that_ends_early_starts_before_that_end(bench):
    job = create_parent(bench, decay_steps=900, **COSINE)
    done = branch(bench, job, weights="web=1")
    assert outline(done["spec"])[0] == 800
    assert list_messages(done["warnings_parts"])["schedule_at_zero"] == {"update": 900, "count": 100, "total": 200}


def test_a_branch_says_if_it_trains_less_than_its_parent(bench):
    job = create_parent(bench)
    notes = [list_messages(branch(bench, job, cooldown=count)["warnings_parts"]) for count in (100, 200)]
    assert [each.get("branch_shorter") for each in notes] == [{"total": "3.6M", "tokens": "4M"}, None]


@pytest.mark.parametrize("params", [{}, COSINE], ids=["wsd", "cosine"])
def test_a_clone_beyond_the_schedule_is_refused_with_overrides_that_work(bench, muster, params):
    child = branch(bench, create_skipping_parent(bench, **params), cooldown=100)["id"]
    save(bench, child, 900, [*SKIPPED, (850, 849)])
    changes = {"start_from": {"job": child}, "steps": 1500}
    [error] = bench.user.post(f"/v1/jobs/{child}/clone", json=changes).json()["errors"]
    assert has_code(error["problem"], "resume_schedule_exhausted")
    overrides = error["problem"].split("`")[1].split()
    clone = muster("clone", child, "--resume", "--set", "steps=1500", *overrides).stdout.strip()
    assert min(list_rates(read_spec(bench, clone))[896:]) > 0


def test_a_clone_warns_if_it_would_train_at_the_minimum_rate(bench):
    child = branch(bench, create_skipping_parent(bench), cooldown=100, overrides=set_floor(1e-5))["id"]
    save(bench, child, 900, SKIPPED)
    done = bench.user.post(f"/v1/jobs/{child}/clone", json={"start_from": {"job": child}, "steps": 1500}).json()
    assert list_messages(done["warnings_parts"])["branch_at_minimum"]["step"] == 897


@pytest.mark.parametrize(("step", "old"), [(800, None), (901, "0.00015")])
def test_a_longer_clone_says_if_it_undoes_a_cooldown(bench, step, old):
    job = create_parent(bench, (step,))
    done = bench.user.post(f"/v1/jobs/{job}/clone", json={"start_from": {"job": job}, "steps": 2000}).json()
    expected = old and {"old": old, "new": "0.0003"}
    assert list_messages(done["warnings_parts"]).get("resume_rate_rises") == expected


def test_a_clone_may_complete_the_plan_of_its_source(bench):
    job = create_parent(bench, (950,), decay_steps=900, **COSINE)
    assert bench.user.post(f"/v1/jobs/{job}/clone", json={"start_from": {"job": job}}).status_code == 201
