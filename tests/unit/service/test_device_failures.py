"""The failure kind of an accelerator's error, from MindSpore's text to the retry policy."""

from types import SimpleNamespace

import pytest

from service.control.health.failure import find_causes, select_most_severe
from service.control.state.observation import Seen
from tests.builders import live, report
from workers.common.errors import ProgramError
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
