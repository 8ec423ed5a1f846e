"""Gain and cost thresholds of the gate that all scaling policies share."""

import pytest

from service.control.policies.gate import GateDecision, Proposal, evaluate_proposal
from tests.support.builders import job, spec


@pytest.mark.parametrize(
    ("proposal", "stall", "decision"),
    [
        (Proposal(10, 8), 1, GateDecision.GAIN_TOO_SMALL),
        (Proposal(10, 9, is_rebalance=True), 1, GateDecision.ACCEPTED),
        (Proposal(10, 9.1, is_rebalance=True), 1, GateDecision.GAIN_TOO_SMALL),
        (Proposal(10, 6), 100, GateDecision.ACCEPTED),
        (Proposal(10, 6), 101, GateDecision.STALL_TOO_COSTLY),
        (Proposal(10, 6, delay_steps=1), 100, GateDecision.STALL_TOO_COSTLY),
        (Proposal(10, 6, repeats_per_step=2), 200, GateDecision.ACCEPTED),
    ],
)
def test_decision_with_100_steps_left(proposal, stall, decision):
    state = job(spec=spec(scaling={"least_gain": 0.3}), step=50, steps_total=150)
    assert evaluate_proposal(state, proposal, stall) is decision
