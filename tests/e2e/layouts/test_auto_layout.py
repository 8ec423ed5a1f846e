"""A job with `layout: auto` switches to a faster layout during training."""

import json
import re

import pytest

from tests.support.e2e.jobs import lived, wait_step
from tests.support.eventually import eventually
from tests.support.messages import has_code, pattern
from tests.support.ranks.runs import SPREAD
from tests.support.service_fixture import Muster, cli

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]


@pytest.mark.endurance
@pytest.mark.parametrize("execution", ["graph", "blocks"])
def test_auto_layout_drops_slow_tensor_parallelism(muster: Muster, execution: str) -> None:
    """With tiny cells, two tensor-parallel ranks spend most of their time in all-reduces."""
    long = {"epochs": None, "steps": 5000, "execution": execution}
    job = muster.submit(SPREAD, **long, ranks={"initial": 2}, layout={"choice": "auto", "tensor": 2}, pace_ms=5)
    wait_step(muster, job, 1)

    def read_events():
        return [event["text"] for event in muster.client.rows(job, "events") if event["kind"] == "LAYOUT"]

    def has_changed():
        kept = [pattern(code, now="tensor=2.*") for code in ("keeps_layout", "no_better_layout", "not_measured")]
        assert not [text for text in read_events() if re.search("|".join([*kept, pattern("layout_refused")]), text)]
        return lived(muster, job)[-1]["layout"]["tensor"] == 1

    eventually(has_changed, 120)
    events = read_events()
    assert has_code(events[0], "measures_cells")
    assert has_code(events[1], "chose_layout")
    fastest = muster.client.rows(job, "layouts")[0]
    assert (fastest["tensor"], fastest["copies"]) == (1, 2)
    muster.client.cancel(job)


def test_planning_job_profiles_without_training(muster: Muster) -> None:
    job = muster.submit(SPREAD, goal="plan", ranks={"initial": 4}, layout={"tensor": 2})
    ended = muster.client.wait(job, 120)
    assert (ended["phase"], ended["step"], len(lived(muster, job))) == ("SUCCEEDED", 0, 0), ended["reason"]
    shown = cli(muster.home, "plan", job, "--ranks", "2", "--json")
    found = {(each["tensor"], each["stages"], each["copies"]) for each in json.loads(shown.stdout)}
    assert found == {(1, 1, 2), (1, 2, 1), (2, 1, 1)}
