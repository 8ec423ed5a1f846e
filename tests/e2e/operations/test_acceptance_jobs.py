"""A failed job of the acceptance run leaves its evidence in the report."""

import pytest

from api.doctor.errors import CheckFailed
from api.doctor.jobs import Launcher

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.endurance]


def test_a_failure_carries_events_and_the_traceback(muster, tmp_path):
    launcher = Launcher(muster.client, "cpu", 2, "", tmp_path)
    with (
        pytest.raises(CheckFailed, match="TypeError") as caught,
        launcher.launch("x", 1, params={"width": "w"}) as trial,
    ):
        trial.finish()
    assert "FAILED" in caught.value.log
    assert "make_weights" in caught.value.log
