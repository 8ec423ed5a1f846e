"""Model zoo networks train in their own environments, with identical weights for any rank count."""

from pathlib import Path

import pytest

from service.settings import ROOT
from tests.support.e2e.jobs import ONE
from tests.support.service_fixture import Muster

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.endurance]


@pytest.mark.parametrize("code", ["digits_mindcv", "gpt2_mindformers"])
def test_model_zoo_network_matches_on_one_and_two_ranks(muster: Muster, code: str) -> None:
    folder: Path = ROOT / "examples" / code
    few = {"epochs": None, "steps": 4}
    jobs = [muster.submit(folder, **few, ranks=ranks) for ranks in (ONE, {"initial": 2, "min": 2})]
    ended = [muster.client.wait(job, 400) for job in jobs]
    assert [job["phase"] for job in ended] == ["SUCCEEDED", "SUCCEEDED"], [job["reason"] for job in ended]
    assert len({job["result"]["weights_sha256"] for job in ended}) == 1
