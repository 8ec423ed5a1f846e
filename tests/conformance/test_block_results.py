"""The rules that tell a block's rounding errors from a different computation."""

from types import SimpleNamespace

import numpy as np
import pytest

from tests.support.messages import pattern
from workers.common.messages.reason import Reason
from workers.conformance.recordings import Unchecked
from workers.conformance.reference import block_results
from workers.conformance.reference.block_results import Difference, JobResult, compare_results
from workers.conformance.reference.findings import BF16

OUTPUT = Reason.of("conformance_block_output", number=1)
ONES = np.ones(8)


def compare(values, plain, *trials, passed_on=0.0):
    """Compare one result. Perturbed runs return the `trials`, and then the plain result."""
    runs = iter([plain, *trials])
    compare_results({0: JobResult(OUTPUT, values, passed_on)}, lambda change: {0: next(runs, plain)}, lambda: BF16)


@pytest.fixture(autouse=True)
def set_clock(monkeypatch):
    """Replace the CPU clock, which in a test session may be past the limit. The last reading repeats."""

    def replace_clock(*readings):
        clock = iter(readings)
        monkeypatch.setattr(block_results, "time", SimpleNamespace(process_time=lambda: next(clock, readings[-1])))

    replace_clock(0)
    return replace_clock


def test_a_residual_connection_does_not_hide_an_error():
    compare(11.2 * ONES, 11 * ONES)
    with pytest.raises(Difference):
        compare(11.2 * ONES, 11 * ONES, passed_on=10 * ONES)


def test_a_difference_that_a_perturbed_run_explains_is_accepted():
    compare(1.25 * ONES, ONES, ONES, 1.1 * ONES)
    with pytest.raises(Difference):
        compare(1.25 * ONES, ONES, 1.02 * ONES)


def route(change):
    """Return a result that jumps by a third if a router's logit grows by 1 %."""
    logit = np.array([1.5])
    if change is not None:
        change(0, logit)
    return {0: ONES * (1 + (logit > 1.515) / 3)}


def test_rounding_that_selects_another_expert_does_not_fail_a_job():
    with pytest.raises(Unchecked, match=pattern("conformance_block_jump")):
        compare_results({0: JobResult(OUTPUT, ONES * 4 / 3)}, route, lambda: BF16)


def test_a_smooth_response_to_large_perturbations_excuses_no_error():
    with pytest.raises(Difference):
        compare(1.25 * ONES, ONES, 1.03 * ONES, 0.97 * ONES, 1.24 * ONES, 0.76 * ONES)


def test_a_slow_host_fails_a_job_only_after_it_has_tested_for_a_jump(set_clock):
    set_clock(0, 120, 120, 240, 360)
    with pytest.raises(Unchecked, match=pattern("conformance_block_unresolved")):
        compare(1.25 * ONES, ONES)
    set_clock(0, 100, 100, 200, 300, 500)
    with pytest.raises(Difference):
        compare(1.25 * ONES, ONES, ONES, ONES, ONES, ONES, 2 * ONES)
