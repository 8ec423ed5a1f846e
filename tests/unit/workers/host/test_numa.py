"""NUMA binding of ranks, with mock sysfs folders and vendor tools."""

import os
import signal
import sys
from contextlib import suppress

import pytest
from msgspec.structs import replace

from service.control.effects import work_of
from tests.support.builders import job
from tests.support.eventually import eventually
from tests.support.fakes.device_tools import ASCEND_310P, ASCEND_910B, ASCEND_A3, install_tool, path_with
from tests.support.messages import has_code
from workers.common.messages.reason import kind_of
from workers.common.wire.forks import GROUP_FILE, Kind
from workers.common.wire.protocol import decode, encode
from workers.common.wire.reports import Batch, HostReport
from workers.host import numa, rank_host
from workers.host.environment import environment
from workers.host.telemetry import locate_devices

WORK = replace(work_of(job(), 1, ""), npu=1)
SECOND_NPU = {"ASCEND_RT_VISIBLE_DEVICES": "1"}


@pytest.fixture
def attach(tmp_path, monkeypatch):
    """Install a server with two NPUs, and return a function that sets the sysfs entries of the second."""
    install_tool(tmp_path, "npu-smi", ASCEND_910B.format(health="OK"))
    monkeypatch.setenv("PATH", path_with(tmp_path))
    monkeypatch.setattr(numa, "PCI_DEVICES", tmp_path)

    def write(node, cpus, bus_id="0000:c2:00.0"):
        (tmp_path / bus_id).mkdir()
        (tmp_path / bus_id / "numa_node").write_text(f"{node}\n")
        (tmp_path / bus_id / "local_cpulist").write_text(f"{cpus}\n")

    write(0, "0-23", "0000:c1:00.0")
    return write


@pytest.mark.parametrize(
    ("node", "cpus", "allowed", "changes", "code", "bound"),
    [
        (6, "144-167", "0-191", {}, "numa_bound", "144-167"),
        (1, "24-31,120,122-123", "0-25,31-191", {}, "numa_bound", "24-25,31,120,122-123"),
        (0, "0-23", "0-191", {"cpu": 12}, "numa_bound", "0-23"),
        (0, "0-23", "0-191", {"cpu": 13}, "numa_too_few_cpus", ""),
        (0, "0-23", "0-191", {"npu": 0.25}, "numa_too_few_cpus", ""),
        (6, "144-167", "0-191", {"threads": 32}, "numa_too_few_cpus", ""),
        (6, "144-167", "0-145", {}, "numa_too_few_cpus", ""),
        (6, "144-167", "0-63", {}, "numa_too_few_cpus", ""),
        (6, "144-167", "150-160", {}, "numa_already_local", ""),
        (-1, "0-191", "0-191", {}, "numa_unknown", ""),
        (1, "garbage", "0-191", {}, "numa_unknown", ""),
        (6, "144-167", "0-191", {"environment": {numa.BINDING_VARIABLE: "0"}}, "numa_disabled", ""),
    ],
)
def test_a_rank_gets_the_allowed_cpus_of_its_device(attach, monkeypatch, node, cpus, allowed, changes, code, bound):  # noqa: PLR0913, PLR0917
    attach(node, cpus)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: numa.parse_cpus(allowed))
    binding = numa.find_binding(replace(WORK, **changes), SECOND_NPU)
    assert (kind_of(binding.reason), numa.format_cpus(binding.cpus)) == (code, bound)


@pytest.mark.parametrize(
    ("outer", "code"),
    [
        (SECOND_NPU, "numa_unknown"),  # sysfs lacks it
        ({"ASCEND_RT_VISIBLE_DEVICES": "7"}, "numa_unknown"),
        ({}, "numa_unknown"),
        ({"ASCEND_RT_VISIBLE_DEVICES": "0", numa.BINDING_VARIABLE: "0"}, "numa_disabled"),
    ],
)
def test_an_unknown_device_or_the_nodes_setting_leaves_a_rank_unbound(attach, outer, code):
    binding = numa.find_binding(WORK, outer)
    assert (kind_of(binding.reason), binding.cpus) == (code, ())


@pytest.mark.parametrize(
    ("kind", "output", "bus_ids"),
    [
        ("npu", ASCEND_A3, ["0000:9d:00.0", "0000:9f:00.0"]),
        ("npu", ASCEND_310P, ["0000:01:00.0", "0000:02:00.0"]),
        ("npu", "dcmi module initialize failed. ret is -8005", []),
        ("gpu", "0, GPU-1a-2b, 00000000:3B:00.0\n1, GPU-3c, [N/A]", ["0000:3b:00.0", ""]),
    ],
    ids=["A3", "310P", "error", "GPU"],
)
def test_bus_ids_are_spelled_as_in_sysfs(attach, tmp_path, kind, output, bus_ids):
    install_tool(tmp_path, "npu-smi" if kind == "npu" else "nvidia-smi", output)
    assert [device.bus_id for device in locate_devices(kind)] == bus_ids


@pytest.mark.slow
def test_a_host_binds_its_rank_and_logs_it(attach, tmp_path, monkeypatch):
    allowed = os.sched_getaffinity(0)
    attach(1, cpu := max(allowed))
    (tmp_path / "show_affinity.py").write_text("import os; print(*os.sched_getaffinity(0))")
    monkeypatch.setenv("ASCEND_RT_VISIBLE_DEVICES", "1")
    monkeypatch.setattr(numa, "MIN_CPUS", 1)
    monkeypatch.setattr(rank_host, "PROGRAM", Kind("show_affinity", ""))
    variables = environment(os.environ, {"PYTHONPATH": str(tmp_path)}, "numa-test", "npu")
    monkeypatch.setattr(rank_host.RankHost, "_localize_work", lambda self, work: (work, variables, sys.executable))
    monkeypatch.setattr(rank_host.RankHost, "_check_node_health", lambda self: None)
    work = replace(WORK, storage=str(tmp_path / "storage"))
    host = rank_host.RankHost(encode(work), "n", str(tmp_path / "scratch"), ())
    try:
        eventually(lambda: decode(HostReport, host.report(10**6, 0.05)).exit)
    finally:
        for server in tmp_path.glob(f"scratch/forks-*/{GROUP_FILE}"):
            with suppress(ProcessLookupError):
                os.kill(int(server.read_text()), signal.SIGKILL)
    note, affinity = (record.name for record in decode(Batch, host.drain(0)).records)
    assert has_code(note, "numa_bound", number=1, cpus=cpu)
    assert affinity == str(cpu)
    assert os.sched_getaffinity(0) == allowed
