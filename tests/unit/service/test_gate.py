"""Gain and cost thresholds of the gate that all scaling policies share."""

import pytest

from service.control.policies.gate import Proposal, Verdict, evaluate_proposal
from tests.builders import job, spec


@pytest.mark.parametrize(
    ("proposal", "stall", "verdict"),
    [
        (Proposal(10, 8), 1, Verdict.GAIN_TOO_SMALL),
        (Proposal(10, 9, is_rebalance=True), 1, Verdict.ACCEPTED),
        (Proposal(10, 9.1, is_rebalance=True), 1, Verdict.GAIN_TOO_SMALL),
        (Proposal(10, 6), 100, Verdict.ACCEPTED),
        (Proposal(10, 6), 101, Verdict.STALL_TOO_COSTLY),
        (Proposal(10, 6, delay_steps=1), 100, Verdict.STALL_TOO_COSTLY),
        (Proposal(10, 6, repeats_per_step=2), 200, Verdict.ACCEPTED),
    ],
)
def test_verdict_with_100_steps_left(proposal, stall, verdict):
    state = job(spec=spec(scaling={"least_gain": 0.3}), step=50, steps_total=150)
    assert evaluate_proposal(state, proposal, stall) is verdict
