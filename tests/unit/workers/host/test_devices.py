"""Accelerator assignment, isolation and waiting for a busy device, tested with mock device files."""

from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.fakes.device_tools import ASCEND_910B, install_tool, path_with
from tests.support.messages import pattern
from workers.common.errors import UnfitNode
from workers.common.local_spec import LocalFailed, assign_device
from workers.common.wire.devices import VISIBLE_VARIABLES, read_cann_version
from workers.common.wire.forks import FIXED
from workers.host import devices
from workers.host.devices import count, list_device_files, wait_for_free_npu
from workers.host.environment import environment

AT_ONCE = timedelta()
BUSY = ASCEND_910B.format(health="OK")
BUSY_ELSEWHERE = BUSY.partition("| 1       0 ")[0]
"""A container does not see the processes outside it."""
FREE = BUSY_ELSEWHERE.replace("59048", "3300 ")


@pytest.fixture
def show(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", path_with(tmp_path))
    monkeypatch.setenv("ASCEND_RT_VISIBLE_DEVICES", "1")
    return lambda text: install_tool(tmp_path, "npu-smi", text)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (BUSY.replace("59048", "3300 "), pattern("refused_npu_busy", pid="1538118", files="NPU 1")),
        (BUSY_ELSEWHERE, pattern("refused_npu_allocated", device="NPU 1", size="59048")),
    ],
    ids=["process", "memory"],
)
def test_busy_npu_is_awaited_and_then_reported(show, monkeypatch, text, message) -> None:
    show(text)
    with pytest.raises(UnfitNode, match=message):
        wait_for_free_npu(AT_ONCE)
    monkeypatch.setattr(devices, "time", SimpleNamespace(monotonic=lambda: 0, sleep=lambda seconds: show(FREE)))
    assert [device.memory_used for device in wait_for_free_npu()] == [3300 << 20]


@pytest.mark.parametrize(
    ("text", "visible", "health"),
    [(BUSY, "0", "ok"), (ASCEND_910B.format(health="Critical"), "1", "failed"), ("dcmi failed", "1", "unknown")],
    ids=["another NPU is busy", "fault", "no table"],
)
def test_a_rank_waits_only_for_the_users_of_its_npu(show, monkeypatch, text, visible, health) -> None:
    show(text)
    monkeypatch.setenv("ASCEND_RT_VISIBLE_DEVICES", visible)
    assert [device.health for device in wait_for_free_npu(AT_ONCE)] == [health]


def test_container_npus_are_numbered_from_zero(tmp_path: Path) -> None:
    for number in (4, 10):
        (tmp_path / f"davinci{number}").touch()
    (tmp_path / "davinci2").symlink_to("absent")  # the driver does not count a file that it cannot open
    found = [list_device_files(visible, tmp_path) for visible in ("0", "1", "4")]
    assert found == [{str(tmp_path / "davinci4")}, {str(tmp_path / "davinci10")}, set()]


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
