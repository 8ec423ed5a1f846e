"""The steps of `muster doctor --device` that need a host's view of the devices and of the job's Python.

`python -m workers.tools.device_check inventory DEVICE PYTHON` prints the software and the devices as JSON.
`... internals DEVICE PYTHON` and `... operators DEVICE PYTHON [OPERATOR...]` print one finding per line. `... team`
is `operators` under the isolation that the environment names. This module must not import MindSpore, which would occupy
a device.
"""

import ctypes
import json
import math
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn, cast

import msgspec

from workers.common.errors import WorkerError
from workers.common.local_spec import assign_device
from workers.common.mindspore_versions import describe_untested
from workers.common.wire.devices import VISIBLE_VARIABLES, DeviceKind, DeviceStatus, is_simulated, read_cann_version
from workers.compute.device.cpu import cpu_model, numeric_cpu
from workers.host.cann import prepare_kernel_cache
from workers.host.devices import find_users, list_device_files, list_visible
from workers.host.environment import environment
from workers.host.hccl import identify_machine
from workers.host.interpreters import interpreter
from workers.host.team_server import run_as_team
from workers.host.telemetry import read_devices, read_npu_firmware, resolve_device_ids
from workers.isolation.config import read_node_isolation

MAX_IDLE_GPU_BYTES = 1 << 30
"""Monitoring tools keep a GPU's device file open, so a GPU counts as busy by its allocated memory."""
MAX_IDLE_NPU_SHARE = 0.25
"""Processes of other users and containers are invisible, but their HBM is not. An idle NPU uses up to a tenth."""
TEAM = "doctor"
TEAM_TIMEOUT_SECONDS = 1800.0
VERSIONS = (
    "import platform, importlib.metadata as m; print('Python', platform.python_version(), end=''); "
    "print(*(f', {d.name} {d.version}' for n in ('mindspore', 'numpy') for d in m.distributions(name=n)), sep='')"
)


def take_inventory(kind: DeviceKind, asked: str) -> dict[str, Any]:
    """Return the job's interpreter, its versions, and the devices with the reason why any of them cannot be used.

    `asked` is a job spec's `python`. An environment is built in the temporary directory, which the caller removes.
    """
    found: dict[str, Any] = {"python": "", "statuses": [], "warnings": [], "no_collectives": ""}
    found["cpu"] = cpu_model(numeric_cpu())
    try:
        python = interpreter(asked, Path.cwd(), Path(os.environ["TMPDIR"]))
    except (OSError, WorkerError) as error:
        found["software"] = str(error)
    else:
        software = subprocess.run([python, "-P", "-c", VERSIONS], capture_output=True, text=True, check=True).stdout
        cann = f", CANN {read_cann_version(os.environ)}" if kind == "npu" else ""
        found |= {"python": os.path.abspath(shutil.which(python) or python), "software": software.strip() + cann}
        for version in re.findall(r", mindspore ([^,\s]+)", software)[:1]:  # the first on the import path
            found["warnings"] += describe_untested(version)
    if kind == "cpu":
        return found | {"devices": {str(core): "" for core in sorted(os.sched_getaffinity(0))}}
    if kind == "npu" and not is_simulated(os.environ):
        found |= {"no_collectives": explain_missing_hccl(), "machine": identify_machine(os.environ)}
        found["firmware"] = read_npu_firmware()
    statuses = read_devices([kind])
    return found | {"statuses": msgspec.to_builtins(statuses), "devices": find_obstacles(kind, statuses, os.environ)}


def explain_missing_hccl(library: str = "libhccl.so") -> str:
    """Return the reason if CANN is installed without HCCL.

    A library that is present but fails to load is a fault, which the script's own run reports.
    """
    try:
        has_all_reduce = hasattr(ctypes.CDLL(library), "HcclAllReduce")
    except OSError as error:
        is_absent = str(error).startswith(f"{library}: cannot open")
        return f"CANN has no {library}" if is_absent else ""
    return "" if has_all_reduce else f"CANN's {library} has no all-reduce"


def find_obstacles(
    kind: DeviceKind, statuses: Sequence[DeviceStatus], outer: Mapping[str, str], files: Path = Path("/dev")
) -> dict[str, str]:
    """Return why each visible accelerator cannot be used, by id; "" for one that is healthy and free."""
    by_index = {status.index: status for status in statuses}
    devices = list_visible(kind, outer, files)
    listed = by_index.keys() - {None}
    # Device files also exist for GPUs that a cgroup hides. Some systems, such as WSL, have none in /dev.
    trusts_tool = VISIBLE_VARIABLES[kind] not in outer and (kind == "gpu" or not devices)
    if trusts_tool and listed:
        devices = sorted(map(str, listed), key=int)
    indices = resolve_device_ids(kind, devices)
    unlisted = by_index.get(None, DeviceStatus(kind, None))  # the tool's error, if it names no device
    return {device: _find_obstacle(device, by_index.get(indices.get(device), unlisted), files) for device in devices}


def _find_obstacle(device: str, status: DeviceStatus, files: Path) -> str:
    if status.health == "failed":
        return f"faulty: {status.detail}"
    used = None if device.startswith("MIG-") else status.memory_used  # the tool reports the whole GPU's memory
    if status.kind == "npu" or used is None:
        users = find_users(list_device_files(device, files, status.kind))
        user = next(iter(users), None)
        if user is not None:
            return f"in use by process {user}"
    if used is not None and used > _get_idle_bytes(status):
        return f"in use: {used >> 20} MiB allocated"
    return ""


def _get_idle_bytes(status: DeviceStatus) -> float:
    """Return the most memory that a free device uses. On an Ascend 310, that includes an operating system's."""
    if status.kind == "gpu":
        return MAX_IDLE_GPU_BYTES
    return math.inf if "310" in status.model else MAX_IDLE_NPU_SHARE * (status.memory_total or math.inf)


def exec_check(kind: DeviceKind, python: str, module: str, *arguments: str) -> NoReturn:
    """Replace this process with a module of `workers.compute`, in a rank's environment on the first visible device."""
    env = environment(os.environ | assign_device(kind, 0, 1, os.environ), {}, f"device-{os.getpid()}", kind)
    os.execve(python, [python, "-m", f"workers.compute.{module}", *arguments], env | prepare_kernel_cache(env))


def check_as_team(kind: DeviceKind, python: str, operators: Sequence[str]) -> int:
    """Check operators in a team's process on the first visible device, and return its exit code."""
    node = read_node_isolation()
    assert node is not None, "the doctor exports the isolation"
    device = "" if kind == "cpu" else list_visible(kind, os.environ)[0]
    arguments = ["-m", "workers.tools.device_check", "operators", kind, python, *operators]
    done = run_as_team(node, TEAM, kind, device, arguments, TEAM_TIMEOUT_SECONDS)
    sys.stdout.write(done.stdout)
    sys.stderr.write(done.stderr)
    return done.returncode


def main() -> None:
    """Run the step that the command line names."""
    step, device, python, *operators = sys.argv[1:]
    if step == "internals":
        exec_check("cpu", python, "internals.selftest")
    if step == "operators":
        exec_check(cast(DeviceKind, device), python, "checks.determinism", device, *operators)
    if step == "speed":
        exec_check(cast(DeviceKind, device), python, "checks.speed", *operators)
    if step == "team":
        sys.exit(check_as_team(cast(DeviceKind, device), python, operators))
    json.dump(take_inventory(cast(DeviceKind, device), python), sys.stdout)


if __name__ == "__main__":
    main()
