"""Accelerator device files, and waiting for a previous process to release an NPU.

Tested only with mock device files, not on hardware.
"""

import contextlib
import os
import re
import time
from collections.abc import Iterator, Mapping
from datetime import timedelta
from pathlib import Path

import psutil

from workers.common.errors import UnfitNode
from workers.common.messages.reason import Reason
from workers.common.wire.devices import VISIBLE_VARIABLES, DeviceKind
from workers.host.telemetry import DeviceAddress, locate_devices, resolve_device_ids

POLL_SECONDS = 0.5
NPUS = "davinci[0-9]*"
"""Glob for NPU device files."""
DEVICE_FILES: Mapping[DeviceKind, str] = {"npu": NPUS, "gpu": "nvidia[0-9]*"}
GPU_RECORDS = Path("/proc/driver/nvidia/gpus")


def wait_free(visible: str, limit: timedelta = timedelta(seconds=30), files: Path = Path("/dev")) -> None:
    """Wait until no process uses these NPUs any more. Raise UnfitNode if one still does after `limit`."""
    wanted = list_device_files(visible, files)
    until = time.monotonic() + limit.total_seconds()
    while wanted and (found := next(find_users(wanted), None)) is not None:
        if time.monotonic() > until:
            raise UnfitNode(Reason.of("refused_npu_busy", pid=found, files=", ".join(sorted(wanted))))
        time.sleep(POLL_SECONDS)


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
    device_files = sorted(files.glob(DEVICE_FILES[kind]), key=lambda file: (len(file.name), file.name))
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
