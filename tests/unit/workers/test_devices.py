"""NPU assignment and waiting for a busy device, tested with mock device files."""

from datetime import timedelta
from pathlib import Path

import pytest

from tests.messages import pattern
from workers.errors import UnfitNode
from workers.host.devices import count, wait_free
from workers.host.environment import FIXED, environment
from workers.local_spec import LocalFailed, npu_of

AT_ONCE = timedelta()


def test_busy_npu_is_awaited_and_then_reported(tmp_path: Path) -> None:
    for name in (*(f"davinci{number}" for number in range(12)), "davinci_manager"):
        (tmp_path / name).touch()
    with (tmp_path / "davinci3").open():
        with pytest.raises(UnfitNode, match=pattern("refused_npu_busy", pid=r"\d+", files=".*davinci3")):
            wait_free("3", AT_ONCE, tmp_path)
        wait_free("4", AT_ONCE, tmp_path)
    wait_free("3,4", AT_ONCE, tmp_path)
    with (tmp_path / "davinci11").open(), pytest.raises(UnfitNode, match="davinci11,"):
        wait_free("11", AT_ONCE, tmp_path)


def test_container_npus_are_numbered_from_zero(tmp_path: Path) -> None:
    for number in (4, 10):
        (tmp_path / f"davinci{number}").touch()
    with (tmp_path / "davinci4").open():
        with pytest.raises(UnfitNode, match="davinci4, "):
            wait_free("0", AT_ONCE, tmp_path)
        wait_free("1", AT_ONCE, tmp_path)
        wait_free("4", AT_ONCE, tmp_path)


def test_hidden_devices_are_not_reported_as_missing(tmp_path: Path) -> None:
    for name in ("davinci0", "davinci1", "davinci2", "davinci_manager"):
        (tmp_path / name).touch()
    assert [count("davinci[0-9]*", visible, tmp_path) for visible in (None, "1,2", "", "0,1,2,3")] == [3, 2, 0, 3]


def test_local_ranks_get_consecutive_or_shared_npus() -> None:
    assert [npu_of(rank, 1, "") for rank in range(3)] == ["0", "1", "2"]
    assert [npu_of(rank, 0.5, "4,7") for rank in range(4)] == ["4", "4", "7", "7"]
    with pytest.raises(LocalFailed, match="lists 2 NPUs; use fewer ranks, or let ranks share one"):
        npu_of(2, 1, "4,7")


def test_cann_packages_are_on_the_rank_import_path() -> None:
    assert environment({}, {}, "j-h1")["PYTHONPATH"] == FIXED["PYTHONPATH"]
    made = environment({"ASCEND_HOME_PATH": "/cann"}, {}, "j-h1")["PYTHONPATH"].split(":")
    assert made[0] == FIXED["PYTHONPATH"]
    assert "/cann/opp/built-in/op_impl/ai_core/tbe" in made
