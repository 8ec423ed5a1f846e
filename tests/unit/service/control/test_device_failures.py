"""The failure kind of an accelerator's error, from MindSpore's text to the retry policy."""

from types import SimpleNamespace

import pytest

from service.control.health.failure import find_causes, select_most_severe
from service.control.health.nodes import NODE_FAILURE_KINDS
from service.control.health.retries import has_hccl_failed
from service.control.state.job import PastFailure, Snapshot
from service.control.state.observation import Seen
from tests.support.builders import job, live, report
from workers.common.errors import DeviceUnusable, ProgramError
from workers.common.messages.reason import Reason
from workers.compute.device import faults
from workers.rank.rank_main import _failure

NO_MEMORY = "Allocate memory failed"
LOST = "SyncCopy failed for Tensor(shape=[3], dtype=Float32, value=<Ascend>)"


def wrap(error):
    outer = ProgramError("build failed")
    outer.__cause__ = error
    return outer


@pytest.mark.parametrize(
    ("error", "state", "has_accelerator", "expected"),
    [
        (RuntimeError(NO_MEMORY), "training", True, ("MEMORY", False)),
        (RuntimeError(NO_MEMORY), "compiling", True, ("MEMORY", True)),
        (RuntimeError(LOST), "training", True, ("RANK_CRASH", False)),
        (wrap(RuntimeError(LOST)), "building", True, ("RANK_CRASH", False)),
        (RuntimeError(NO_MEMORY), "training", False, ("USER", False)),
        (ValueError(NO_MEMORY), "building", True, ("USER", True)),
    ],
)
def test_a_device_error_is_not_a_user_error(monkeypatch, error, state, has_accelerator, expected):
    monkeypatch.setattr(faults, "_has_accelerator", lambda: has_accelerator)
    failure = _failure(error, SimpleNamespace(report=SimpleNamespace(state=state, applied=3)), "")
    causes = find_causes(live(hosts=(1,)), (1,), Seen({1: report(1, state="failed", failure=failure)}))
    cause = select_most_severe(causes.values(), ())
    assert (cause.kind, cause.is_final) == expected
    assert str(error.__cause__ or error) in cause.text


def strand(cause):
    """Return the report of a rank whose transfer was interrupted for this cause, and could not be aborted."""
    error = DeviceUnusable(Reason.of("hccl_device_unusable", cause=cause, why=LOST))
    failure = _failure(error, SimpleNamespace(report=SimpleNamespace(state="parked", applied=3)), "")
    return report(1, state="failed", failure=failure)


def test_a_rank_that_cannot_abort_a_transfer_is_lost_and_its_node_is_not_blamed():
    causes = find_causes(live(hosts=(1,)), (1,), Seen({1: strand("a peer is lost")}))
    assert causes[1].kind not in NODE_FAILURE_KINDS
    past = [PastFailure("NODE_LOST", 3, causes[1].text)]
    cause = select_most_severe(causes.values(), past)
    assert (cause.kind, cause.is_final) == ("NODE_LOST", False)
    assert not avoids_hccl(past)


def avoids_hccl(past):
    return has_hccl_failed(Snapshot(job(step=past[-1].highest_step), None, (), tuple(past)))


def test_the_failure_that_has_interrupted_a_transfer_is_the_cause():
    failure = _failure(ValueError("bug"), SimpleNamespace(report=SimpleNamespace(state="training", applied=3)), "")
    seen = Seen({1: strand("a peer is lost"), 2: report(2, state="failed", failure=failure)})
    assert select_most_severe(find_causes(live(hosts=(1, 2)), (1, 2), seen).values(), ()).kind == "USER"


def test_ranks_that_replace_those_of_a_stalled_transfer_do_not_use_hccl():
    stall = Reason.of("hccl_broken", why=Reason.of("hccl_stalled", seconds=60))
    [cause] = find_causes(live(hosts=(1,)), (1,), Seen({1: strand(stall)})).values()
    assert avoids_hccl([PastFailure("NODE_LOST", -1, cause.text)])


@pytest.mark.parametrize(("steps", "has_failed"), [([5], False), ([5, 900], False), ([5, 900, 900], True)])
def test_an_error_that_a_device_may_have_caused_must_repeat_to_end_the_use_of_hccl(steps, has_failed):
    error = Reason.of("hccl_broken", why=Reason.of("hccl_call_failed", name="aclrtQueryEventStatus", status=507010))
    assert avoids_hccl([PastFailure("NODE_LOST", -1, error, step) for step in steps]) == has_failed
