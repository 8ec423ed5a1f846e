"""Coupled optimizers and frozen pipeline stages under live layout changes and failures."""

import os
import signal

import pytest

from tests.numerics.programs.test_optimizers import FOLDER
from tests.support.e2e.jobs import ONE, closed, lived, undisturbed, wait_ranks, wait_step
from tests.support.service_fixture import Muster

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.endurance]


def assert_ends_like_one_rank(muster, job, fields):
    ended = muster.client.wait(job, 300)
    assert (ended["phase"], ended["steps_redone"]) == ("SUCCEEDED", 0), ended["reason"]
    alone = undisturbed(FOLDER, **fields)
    assert {name: ended["result"][name] for name in alone} == alone


def test_refused_layout_change_leaves_the_job_training(muster: Muster):
    fields = {"steps": 200, "params": {"optimizer": "Clip", "network": "plain", "trains": ""}}
    job = muster.submit(FOLDER, **fields, ranks=ONE, pace_ms=50)
    wait_step(muster, job, 3)
    muster.client.layout(job, stages=2)
    assert_ends_like_one_rank(muster, job, fields)
    assert any("pass clip_norm=" in event["text"] for event in muster.client.rows(job, "events"))
    assert [generation["layout"]["stages"] for generation in lived(muster, job)] == [1]


def test_frozen_stage_in_a_degraded_replica(muster: Muster):
    fields = {"steps": 600, "params": {"optimizer": "layerwise", "network": "plain", "trains": "^4"}}
    layout = {"stages": 2, "min": 1}
    job = muster.submit(FOLDER, **fields, ranks={"initial": 4}, layout=layout, pace_ms=80, resources={"cpu": 1})
    wait_step(muster, job, 3)
    with closed(muster):
        os.kill(muster.client.rows(job, "ranks")[1]["pid"], signal.SIGKILL)
        wait_ranks(muster, job, 3)
    wait_ranks(muster, job, 4)
    assert_ends_like_one_rank(muster, job, fields)


def test_tied_weight_with_sharded_state_is_restored_and_transferred(muster: Muster):
    fields = {"steps": 70, "execution": "eager", "params": {"optimizer": "adamw", "network": "tied", "trains": ""}}
    placement = {"ranks": {"initial": 4}, "layout": {"stages": 2, "optimizer": 2}, "resources": {"cpu": 1}}
    job = muster.submit(FOLDER, **fields, **placement, checkpoint={"every_steps": 5}, pace_ms=150)
    step = wait_step(muster, job, 12)["step"]
    os.kill(muster.client.rows(job, "ranks")[1]["pid"], signal.SIGKILL)
    wait_step(muster, job, step + 5)
    muster.client.layout(job, stages=1, optimizer=2)
    ended = muster.client.wait(job, 300)
    alone = undisturbed(FOLDER, **fields)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert {name: ended["result"][name] for name in alone} == alone
    assert ended["steps_redone"] < 12
    assert lived(muster, job)[-1]["layout"]["stages"] == 1
