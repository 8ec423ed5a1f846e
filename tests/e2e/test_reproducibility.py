"""Bitwise reproducibility under random faults: a short version of `python -m benchmarks.traceless --full`.

CI has the same faults on fewer ranks, in test_combined_features.py, test_resharding.py and test_degraded_replica.py.
"""

import pytest

from benchmarks.service import Service
from benchmarks.traceless import SHORT, SHORT_IN_LAYOUTS, Scenario, run_baseline, run_scenario
from tests.service_fixture import Muster

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.endurance]


@pytest.mark.parametrize("scenario", [SHORT, SHORT_IN_LAYOUTS], ids=["ranks", "layouts"])
def test_random_faults_do_not_change_the_result(muster: Muster, scenario: Scenario) -> None:
    ended = run_scenario(Service(muster.home, muster.client), scenario, seed=7)
    baseline = run_baseline(scenario)
    assert {name: ended["result"][name] for name in baseline} == baseline
    assert ended["avoidable_steps_redone"] == 0
