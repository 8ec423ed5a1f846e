"""GRPO with unreliable reward functions, on a real service."""

import pytest

from tests.e2e.recipes.flaky_rewards import run_flaky_job
from tests.support.eventually import eventually
from tests.support.messages import has_code

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]


def test_random_hanging_and_crashing_rewards_survive_a_kill_and_pass_audits_and_verification(muster, tmp_path):
    outcome = run_flaky_job(muster.client, tmp_path, steps=5, fault_rate=0)
    job = outcome.job
    assert job["phase"] == "SUCCEEDED", job["reason"]
    assert job["faults"] == 1, outcome.causes  # the kill, and no failed audit
    assert "DIVERGENCE" not in outcome.event_kinds
    assert outcome.verification == "verified"
    assert outcome.missing_rewards > 0
    assert job["metrics"]["logged/loss"] == 7 != job["metrics"]["loss"]
    events = muster.client.rows(job["id"], "events")
    assert any(has_code(event["text"], "rollouts_reward_failed", step="1") for event in events)
    # The step time includes the rewards, which have hung for a second in step 2.
    [tokens], [rate] = (
        [point["value"] for point in muster.client.rows(job["id"], "metrics", name=name, after=1, until=2)]
        for name in ("tokens", "tokens_per_second")
    )
    assert tokens / rate > 1

    def has_printed(text):
        return any(text in line["text"] for line in muster.client.rows(job["id"], "logs"))

    eventually(lambda: has_printed("ValueError: an odd token") and has_printed("did not return within 1 s"))
