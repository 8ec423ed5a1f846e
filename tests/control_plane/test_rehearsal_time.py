"""A small form of the rehearsal's Time level: a pretraining job's whole life on the real controller, store and API."""

from datetime import timedelta

import pytest

from benchmarks.studies.rehearsal.long_job import Rehearsal, Size
from benchmarks.studies.rehearsal.simulated_service import simulating
from service.control.state.membership import MAX_LOSSES_QUOTED

SMALL = Size(40, 1200, 5, timedelta(seconds=1), ("checkpoint.keep_at=[300]", "checkpoint.keep=2"))
"""Enough ranks for the hierarchical all-reduce, and enough failures for a restart from a checkpoint."""


@pytest.mark.slow
@pytest.mark.postgres
def test_a_job_ends_in_the_right_state_after_failures_a_branch_and_a_failover(postgres):
    with simulating(postgres.fresh()) as service:
        rehearsal = Rehearsal(service, SMALL)
        rehearsal.run()
        assert [(text, found) for text, found, is_right in rehearsal.check_final_state() if not is_right] == []
        assert service.request("GET", f"jobs/{service.job}")["steps_redone"] > 0
        assert rehearsal.observed_hosts == SMALL.ranks, "the controller forgets the hosts that are gone"
        causes = [row["cause"] for row in service.request("GET", f"jobs/{service.job}/generations")["items"]]
        assert max(cause.count("closed its connection") for cause in causes) == MAX_LOSSES_QUOTED
