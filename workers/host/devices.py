"""Accelerator device files, and waiting for a previous process to release an NPU.

Tested with mock device files and an emulator, not on hardware.
"""

import contextlib
import math
import os
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from pathlib import Path

import psutil

from workers.common.errors import UnfitNode
from workers.common.messages.reason import Reason
from workers.common.wire.devices import VISIBLE_VARIABLES, DeviceKind, DeviceStatus
from workers.host.npu_table import list_npu_files, order_by_number
from workers.host.telemetry import DeviceAddress, DeviceUsage, locate_devices, read_usage, resolve_device_ids
from workers.isolation.drivers import GPUS, NPUS

POLL_SECONDS = 0.5
DEVICE_FILES: Mapping[DeviceKind, str] = {"npu": NPUS, "gpu": GPUS}
GPU_RECORDS = Path("/proc/driver/nvidia/gpus")
MAX_IDLE_GPU_BYTES = 1 << 30
"""Monitoring tools keep a GPU's device file open, so a GPU counts as busy by its allocated memory."""
MAX_IDLE_NPU_SHARE = 0.25
"""A container cannot see the processes outside it, but it sees their HBM. An idle NPU uses up to a tenth."""


def wait_for_free_npu(limit: timedelta = timedelta(seconds=30)) -> Sequence[DeviceStatus]:
    """Return the status of this process's NPU once it is free or has failed. Raise UnfitNode after `limit`."""
    until = time.monotonic() + limit.total_seconds()
    while why := _explain_busy(usage := read_usage("npu")):
        if time.monotonic() > until:
            raise UnfitNode(why)
        time.sleep(POLL_SECONDS)
    return usage.devices


def _explain_busy(usage: DeviceUsage) -> Reason | None:
    """Return what uses a process's only NPU. Its device file cannot tell, because the driver does not keep it open."""
    numbered = {device.index: device for device in usage.devices if device.index is not None}
    if len(numbered) != 1:  # the tool has failed, or no variable names the NPU
        return None
    [(index, device)] = numbered.items()
    if device.health == "failed":
        return None
    if pids := usage.processes.get(index):
        return Reason.of("refused_npu_busy", pid=pids[0], files=f"NPU {index}")
    if exceeds_idle_memory(device):
        return Reason.of("refused_npu_allocated", device=f"NPU {index}", size=(device.memory_used or 0) >> 20)
    return None


def exceeds_idle_memory(device: DeviceStatus) -> bool:
    """Return whether more memory is in use than on a free device. An Ascend 310's includes an operating system's."""
    used = device.memory_used or 0
    if device.kind == "gpu":
        return used > MAX_IDLE_GPU_BYTES
    return "310" not in device.model and used > MAX_IDLE_NPU_SHARE * (device.memory_total or math.inf)


def count(names: str, visible: str | None, files: Path = Path("/dev")) -> int:
    """Count the device files that match `names`, limited to the ids in `visible` unless that is None."""
    present = len(list(files.glob(names)))
    return present if visible is None else min(present, len([number for number in visible.split(",") if number]))


def list_visible(kind: DeviceKind, environment: Mapping[str, str], files: Path = Path("/dev")) -> list[str]:
    """Return the logical ids of the accelerators that a process with this environment can use."""
    if (visible := environment.get(VISIBLE_VARIABLES[kind])) is not None:
        return [number for number in visible.split(",") if number]
    return [str(number) for number in range(count(DEVICE_FILES[kind], None, files))]


def list_device_files(visible: str, files: Path = Path("/dev"), kind: DeviceKind = "npu") -> set[str]:
    """Map logical ids to device files. Drivers number from 0, so a container's only device, davinci4, is NPU 0.

    A GPU's file is named after its minor number instead, which may follow another order.
    """
    if kind == "gpu" and (gpu := _find_gpu(visible)):
        with contextlib.suppress(OSError):  # WSL and some containers have no such record
            if minor := re.search(r"Device Minor:\s*(\d+)", (GPU_RECORDS / gpu.bus_id / "information").read_text()):
                return {str(files / f"nvidia{minor[1]}")}
        visible = str(gpu.index)
    device_files = list_npu_files(files) if kind == "npu" else sorted(files.glob(GPUS), key=order_by_number)
    return {
        str(device_files[int(number)])
        for number in visible.split(",")
        if number.isdecimal() and int(number) < len(device_files)
    }


def identify_device(kind: DeviceKind, visible: str) -> str:
    """Return an id of a process's only device that also holds if it may not open the others.

    CUDA then renumbers the remaining GPUs from 0, so a GPU needs its UUID.
    """
    gpu = _find_gpu(visible) if kind == "gpu" and visible.isdecimal() else None
    return gpu.uuid if gpu else visible


def _find_gpu(visible: str) -> DeviceAddress | None:
    index = resolve_device_ids("gpu", [visible]).get(visible) if visible else None
    return next((gpu for gpu in locate_devices("gpu") if gpu.index == index), None)


def find_users(files: set[str]) -> Iterator[int]:
    """Yield the processes that have one of these files open, as far as this user may see it."""
    for pid in psutil.pids():
        with contextlib.suppress(OSError):
            if any(os.readlink(file) in files for file in Path(f"/proc/{pid}/fd").iterdir()):
                yield pid
