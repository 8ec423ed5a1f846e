"""Accelerator assignment, isolation and waiting for a busy device, tested with mock device files."""

from datetime import timedelta
from pathlib import Path

import pytest

from tests.messages import pattern
from workers.common.errors import UnfitNode
from workers.common.local_spec import LocalFailed, assign_device
from workers.common.wire.devices import VISIBLE_VARIABLES, read_cann_version
from workers.common.wire.forks import FIXED
from workers.host.devices import count, wait_free
from workers.host.environment import environment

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


@pytest.mark.parametrize(("kind", "variable"), VISIBLE_VARIABLES.items())
def test_local_ranks_get_consecutive_or_shared_devices(kind, variable) -> None:
    assert [assign_device(kind, rank, 1, {})[variable] for rank in range(3)] == ["0", "1", "2"]
    assert [assign_device(kind, rank, 0.5, {variable: "4,7"})[variable] for rank in range(4)] == ["4", "4", "7", "7"]
    for visible in ("4,7", ""):
        with pytest.raises(LocalFailed, match="use fewer ranks, or let ranks share one"):
            assign_device(kind, 2, 1, {variable: visible})


@pytest.mark.parametrize(("kind", "expected"), [("cpu", ["", ""]), ("npu", ["3", ""]), ("gpu", ["", "3"])])
def test_a_rank_sees_only_its_own_device_whatever_the_spec_sets(kind, expected) -> None:
    names = VISIBLE_VARIABLES.values()
    made = environment(dict.fromkeys(names, "3"), dict.fromkeys(names, "0,1"), "j-h1", kind)
    assert [made[name] for name in names] == expected


def test_collective_settings_of_the_node_reach_ranks() -> None:
    made = environment({"HCCL_IF_IP": "10.0.0.1", "NCCL_DEBUG": "WARN"}, {"NCCL_DEBUG": "INFO"}, "j-h1")
    assert (made["HCCL_IF_IP"], made["NCCL_DEBUG"]) == ("10.0.0.1", "INFO")


def test_cann_version_is_read_from_the_install_record(tmp_path: Path) -> None:
    outer = {"ASCEND_HOME_PATH": str(tmp_path)}
    assert read_cann_version(outer) == "unknown"
    (tmp_path / "aarch64-linux").mkdir()
    noted = "package_name=Ascend-cann-toolkit\nversion=9.0.0\ninnerversion=V100R001\n"
    (tmp_path / "aarch64-linux" / "ascend_toolkit_install.info").write_text(noted)
    assert read_cann_version(outer) == "9.0.0"


def test_cann_packages_are_on_the_rank_import_path() -> None:
    assert environment({}, {}, "j-h1")["PYTHONPATH"] == FIXED["PYTHONPATH"]
    made = environment({"ASCEND_HOME_PATH": "/cann", "PYTHONPATH": "/other:/cann/tools:"}, {}, "j-h1")[
        "PYTHONPATH"
    ].split(":")
    assert made[0] == FIXED["PYTHONPATH"]
    assert ("/cann/tools" in made, "/other" in made, "" in made) == (True, False, False)
    assert "/cann/opp/built-in/op_impl/ai_core/tbe" in made
