"""The steps of `muster doctor --device` that need a host's view of the devices and of the job's Python.

`python -m workers.tools.device_check inventory DEVICE PYTHON` prints the software and the devices as JSON.
`... internals DEVICE PYTHON`, `... operators DEVICE PYTHON [OPERATOR...]` and `... speed ...` print one
finding per line. `... team` computes on each device under the isolation that the environment names. This module must
not import MindSpore, which would occupy a device.
"""

import ctypes
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NoReturn, cast

import msgspec

from workers.common import entry_points
from workers.common.errors import WorkerError
from workers.common.local_spec import assign_device
from workers.common.messages.reason import Reason
from workers.common.mindspore_versions import describe_untested
from workers.common.wire.devices import VISIBLE_VARIABLES, DeviceKind, DeviceStatus, is_simulated, read_cann_version
from workers.common.wire.findings import parse_findings, split_exit_codes, write_finding, write_late_exit
from workers.compute.device.cpu import cpu_model, numeric_cpu
from workers.host.cann import prepare_kernel_cache
from workers.host.devices import exceeds_idle_memory, find_users, list_device_files, list_visible
from workers.host.environment import environment
from workers.host.hccl import identify_machine
from workers.host.interpreters import interpreter
from workers.host.team_server import run_as_team
from workers.host.telemetry import DeviceUsage, read_npu_firmware, read_usage, resolve_device_ids
from workers.isolation import leases
from workers.isolation.config import NodeIsolation, read_node_isolation
from workers.isolation.drivers import explain_refused_npu
from workers.isolation.sandbox import list_sandboxes
from workers.tools.npu_setup import explain_unusable_npus, list_npu_warnings

ACCESS = "access"
"""The name of the finding about a device file."""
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
        found["warnings"] += list_npu_warnings(os.environ)
        found["mistake"] = explain_unusable_npus(os.environ)
    usage = read_usage(kind)
    return found | {"statuses": msgspec.to_builtins(usage.devices), "devices": find_obstacles(kind, usage, os.environ)}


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
    kind: DeviceKind, usage: DeviceUsage, outer: Mapping[str, str], files: Path = Path("/dev")
) -> dict[str, str]:
    """Return why each visible accelerator cannot be used, by id; "" for one that is healthy and free."""
    by_index = {status.index: status for status in usage.devices}
    devices = list_visible(kind, outer, files)
    listed = by_index.keys() - {None}
    # Device files also exist for GPUs that a cgroup hides. Some systems, such as WSL, have none in /dev.
    trusts_tool = VISIBLE_VARIABLES[kind] not in outer and (kind == "gpu" or not devices)
    if trusts_tool and listed:
        devices = sorted(map(str, listed), key=int)
    indices = resolve_device_ids(kind, devices)
    unlisted = by_index.get(None, DeviceStatus(kind, None))  # the tool's error, if it names no device
    statuses = {device: by_index.get(indices.get(device), unlisted) for device in devices}
    return {device: _find_obstacle(device, status, usage, files) for device, status in statuses.items()}


def _find_obstacle(device: str, status: DeviceStatus, usage: DeviceUsage, files: Path) -> str:
    if status.health == "failed":
        return f"faulty: {status.detail}"
    used = None if device.startswith("MIG-") else status.memory_used  # the tool reports the whole GPU's memory
    users = [] if status.index is None else usage.processes.get(status.index, [])
    if status.kind == "gpu" and used is None:
        users = list(find_users(list_device_files(device, files, status.kind)))
    if users:
        return f"in use by process {users[0]}"
    if used is not None and exceeds_idle_memory(status):
        return f"in use: {used >> 20} MiB allocated"
    return ""


def exec_check(kind: DeviceKind, python: str, check: entry_points.EntryPoint, *arguments: str) -> NoReturn:
    """Replace this process with a check, in a rank's environment on the first visible device."""
    env = environment(os.environ | assign_device(kind, 0, 1, os.environ), {}, f"device-{os.getpid()}", kind)
    command = [python, "-X", "faulthandler", "-m", check.module, *arguments]  # a crash logs its stack
    os.execve(python, command, env | prepare_kernel_cache(env))


def check_as_team(kind: DeviceKind, python: str) -> None:
    """Compute on all visible devices at once, each in another team's process, and print a finding for each."""
    node = read_node_isolation()
    assert node is not None, "the doctor exports the isolation"
    devices = [""] if kind == "cpu" else list_visible(kind, os.environ)
    try:
        with ThreadPoolExecutor(max(1, len(devices))) as pool:
            reasons = [*pool.map(lambda device: explain_team_failure(node, kind, device, python), devices)]
    finally:
        for box in list_sandboxes(node):  # the end of a later lease has listed it again
            leases.remove_device_entries(box)
    for device, why in zip(devices, reasons, strict=True):
        write_finding(f"{kind.upper()} {device}".strip(), not why, why)


def explain_team_failure(node: NodeIsolation, kind: DeviceKind, device: str, python: str) -> str:
    """Return why a team cannot compute on a device, or "". A run without isolation tells whether that is the cause."""
    arguments = ["-m", entry_points.DEVICE_CHECK.module, "compute", kind, python]
    failures = _list_failures(run_as_team(node, f"{TEAM}{device}", kind, device, arguments, TEAM_TIMEOUT_SECONDS))
    if not failures or ACCESS in failures:
        return failures.get(ACCESS, "")
    environ = os.environ | ({} if kind == "cpu" else {VISIBLE_VARIABLES[kind]: device})
    plain = subprocess.run(
        [sys.executable, "-P", *arguments],
        env=environ,
        capture_output=True,
        text=True,
        timeout=TEAM_TIMEOUT_SECONDS,
        check=False,
    )
    if plain_failures := _list_failures(plain):
        return Reason.of("doctor_device_unusable", why="; ".join(plain_failures.values()))
    return Reason.of("doctor_team_restricted", why="; ".join(failures.values()))


def _list_failures(done: subprocess.CompletedProcess[str]) -> dict[str, str]:
    """Return the failed findings of the step `compute`. Pass on a crash after its end, and the log of either."""
    failures = {name: text for name, passed, text in parse_findings(done.stdout) if passed is False}
    code, late_codes = split_exit_codes(done.returncode, done.stdout)
    if code and not failures:
        failures["exit"] = f"exited with code {code}"
    for late in late_codes:
        write_late_exit(late)
    if failures or late_codes:
        sys.stderr.write(done.stderr)
    return failures


def compute_once(kind: DeviceKind, python: str) -> NoReturn:
    """Check the device files as a team's host does, and then compute on the first visible device."""
    if kind == "npu" and (why := explain_refused_npu(leases.DEVICES)):
        write_finding(ACCESS, False, why)
        sys.exit(1)
    exec_check(kind, python, entry_points.FIRST_OPERATOR_CHECK, kind)


def main() -> None:
    """Run the step that the command line names."""
    step, device, python, *operators = sys.argv[1:]
    if step == "internals":
        exec_check("cpu", python, entry_points.INTERNALS_CHECK)
    if step == "operators":
        exec_check(cast(DeviceKind, device), python, entry_points.DETERMINISM_CHECK, device, *operators)
    if step == "speed":
        exec_check(cast(DeviceKind, device), python, entry_points.SPEED_CHECK, *operators)
    if step == "compute":
        compute_once(cast(DeviceKind, device), python)
    if step == "team":
        check_as_team(cast(DeviceKind, device), python)
    else:
        json.dump(take_inventory(cast(DeviceKind, device), python), sys.stdout)


if __name__ == "__main__":
    main()
