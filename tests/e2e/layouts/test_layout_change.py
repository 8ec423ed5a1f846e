"""Live layout changes, and fallback to the current layout when the new one fails."""

from typing import Any

import pytest

from tests.support.e2e.jobs import ONE, held, lived, undisturbed, wait_step
from tests.support.eventually import eventually
from tests.support.messages import has_code
from tests.support.ranks.runs import SPREAD
from tests.support.service_fixture import Muster, invoke

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
STEPS: dict[str, Any] = {"epochs": None, "steps": 100}


@pytest.mark.cluster
def test_job_continues_in_a_new_layout(muster: Muster, tmp_path) -> None:
    short = {"epochs": None, "steps": 80, "shards": 4}
    job = muster.submit(SPREAD, **short, ranks=ONE, params=held(tmp_path, 0.04))
    wait_step(muster, job, 1)
    asked = invoke(muster.home, "layout", job, "stages=2")
    assert asked.returncode == 0, asked.stderr
    eventually(lambda: lived(muster, job)[-1]["layout"]["stages"] == 2, 60)
    eventually(lambda: any(0 < (row["bubble_share"] or 0) < 1 for row in muster.client.rows(job, "ranks")), 30)
    muster.client.leave(job, 1)  # it is the sole holder of its stage, so a new rank takes over
    eventually(lambda: len(lived(muster, job)) == 3, 60)
    (tmp_path / "held").unlink()
    ended = muster.client.wait(job, 300)
    assert (ended["phase"], ended["steps_redone"]) == ("SUCCEEDED", 0), ended["reason"]
    first, *others = lived(muster, job)
    assert all(generation["is_in_place"] for generation in others), "it never stood still for a start"
    assert [len(generation["hosts"]) for generation in (first, *others)] == [1, 2, 2]
    alone = undisturbed(SPREAD, **short)
    assert {name: ended["result"][name] for name in alone} == alone


@pytest.mark.endurance
def test_job_reverts_to_its_previous_layout_if_the_new_one_fails(muster: Muster) -> None:
    job = muster.submit(SPREAD, **STEPS, ranks=ONE, pace_ms=50)
    wait_step(muster, job, 3)
    muster.client.layout(job, stages=5)
    ended = muster.client.wait(job, 300)
    assert (ended["phase"], ended["steps_redone"]) == ("SUCCEEDED", 0), ended["reason"]
    texts = [event["text"] for event in muster.client.rows(job, "events") if event["kind"] == "LAYOUT"]
    assert has_code(texts[-1], "refused_few_cells", stages=5, learning=3)
    assert (lived(muster, job)[-1]["layout"]["stages"], ended["desired_layout"]) == (1, None)
