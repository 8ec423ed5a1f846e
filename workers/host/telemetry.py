"""Accelerator discovery and telemetry from `npu-smi` and `nvidia-smi`, without MindSpore.

The tools run as subprocesses with a timeout, because a faulty device can block a driver call forever. The parsers are
tested with recorded output, not on hardware.
"""

import os
import re
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from workers.common.wire.devices import VISIBLE_VARIABLES, DeviceHealth, DeviceKind, DeviceStatus, read_cann_version
from workers.host.hccl import decide_for_node
from workers.host.npu_table import Chip, list_physical_ids, parse_table

DEVICES = Path("/dev")
TOOL_TIMEOUT_SECONDS = 10.0
MAX_DETAIL_CHARACTERS = 200
MIB = 1 << 20
NPU_HEALTH: Mapping[str, DeviceHealth] = {
    "ok": "ok",
    "warning": "warning",
    "alarm": "failed",
    "critical": "failed",
    "unknown": "failed",
}
"""`npu-smi` prints Warning for a minor alarm, and UNKNOWN for a device that is absent or did not start."""
OMITTED_NPU = "missing from `npu-smi info`"
ALARMED_NPU = "310B"
"""Developer boards with this chip, such as the Orange Pi AIpro, report Alarm permanently although they work."""
GPU_FIELDS = (
    "index",
    "name",
    "driver_version",
    "utilization.gpu",
    "memory.used",
    "memory.total",
    "temperature.gpu",
    "ecc.errors.uncorrected.volatile.total",
)
GPU_FAULT = re.compile(r"GPU is lost|GPU requires reset|Unable to determine the device handle", re.IGNORECASE)
GPU_QUERY_ERROR = "[Unknown Error]"
"""The value of a measurement that failed. Some working GPUs report it, so it is only a warning."""
BUS_ID = re.compile(r"[0-9a-f]{4}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]", re.IGNORECASE)
"""A PCI address as in sysfs. `nvidia-smi` pads its domain to eight digits."""
COMMANDS: Mapping[DeviceKind, tuple[str, ...]] = {
    "npu": ("npu-smi", "info"),
    "gpu": ("nvidia-smi", f"--query-gpu={','.join(GPU_FIELDS)}", "--format=csv,noheader,nounits"),
}

_abandoned: dict[str, subprocess.Popen[str]] = {}
"""Tools that timed out, by name. One that is blocked in the driver survives SIGKILL, and is not started again."""


@dataclass(frozen=True, slots=True)
class AcceleratorInfo:
    """A node's accelerators of one kind. Different models or driver versions are joined with `+`."""

    model: str
    driver: str
    count: int
    numeric_class: Mapping[str, str]
    """The properties that decide whether ranks on two nodes agree. The driver is not among them."""


@dataclass(frozen=True, slots=True)
class DeviceAddress:
    """An accelerator's index in its vendor's tool, and its identifiers that no renumbering changes, or ""."""

    index: int
    bus_id: str
    uuid: str = ""


@dataclass(frozen=True, slots=True)
class DeviceUsage:
    """The visible accelerators of one kind, and what uses them."""

    devices: Sequence[DeviceStatus]
    processes: Mapping[int, Sequence[int]]
    """The process ids that `npu-smi` lists for each NPU. They may belong to another pid namespace."""


def discover_accelerators() -> dict[str, AcceleratorInfo]:
    """Return this node's accelerators by kind. A kind whose tool is missing or fails is left out."""
    known = [device for device in read_devices() if device.model]
    found: dict[str, AcceleratorInfo] = {}
    for kind in VISIBLE_VARIABLES:
        if devices := [device for device in known if device.kind == kind]:
            models = {device.model for device in devices}
            drivers = {device.driver for device in devices}
            model = "+".join(sorted(models))
            entries = {"device": model} | ({"cann": read_cann_version(os.environ)} if kind == "npu" else {})
            found[kind] = AcceleratorInfo(model, "+".join(sorted(drivers)), len(devices), entries)
    return found


def read_devices(
    kinds: Sequence[DeviceKind] = ("npu", "gpu"), timeout: float = TOOL_TIMEOUT_SECONDS
) -> list[DeviceStatus]:
    """Return the status of the visible accelerators. A tool that gives no devices yields one entry with its error."""
    return [device for kind in kinds for device in read_usage(kind, timeout).devices]


def read_usage(kind: DeviceKind, timeout: float = TOOL_TIMEOUT_SECONDS) -> DeviceUsage:
    """Return what `read_devices` does for one kind, and the processes, from a single run of the tool."""
    text = _read_tool(COMMANDS[kind], timeout)
    processes: dict[int, Sequence[int]] = {}
    if kind == "npu":
        physical_ids = list_physical_ids(DEVICES)
        devices = parse_npu_smi(text, physical_ids)
        processes = {index: chip.processes for index, chip in enumerate(parse_table(text, physical_ids).chips) if chip}
    else:
        devices = parse_nvidia_smi(text)
    error = DeviceStatus(kind, None, detail=_shorten(f"{COMMANDS[kind][0]}: {text.strip() or 'no output'}"))
    return DeviceUsage(_select_visible(devices or [error], kind, timeout), processes)


def resolve_device_ids(kind: DeviceKind, ids: Sequence[str], timeout: float = TOOL_TIMEOUT_SECONDS) -> dict[str, int]:
    """Return the tool's index for each entry of a visibility variable. Unknown entries are left out.

    CUDA also accepts a GPU's or a MIG instance's UUID, or a prefix of it. A MIG instance resolves to its GPU. A number
    is the tool's index, because ranks run with CUDA_DEVICE_ORDER=PCI_BUS_ID.
    """
    indices = {each: int(each) for each in ids if each.isdecimal()}
    uuids = [each for each in ids if each not in indices]
    if kind == "gpu" and uuids:
        for index, entry in re.findall(r"^GPU (\d+): (.*(?:\n .*)*)", _read_tool(("nvidia-smi", "-L"), timeout), re.M):
            indices |= {uuid: int(index) for uuid in uuids if f"(UUID: {uuid}" in entry}
    return indices


def locate_devices(kind: DeviceKind, timeout: float = TOOL_TIMEOUT_SECONDS) -> list[DeviceAddress]:
    """Return the addresses of all accelerators that the tool lists, visible or not. Empty if it fails."""
    if kind == "npu":
        chips = parse_table(_read_tool(COMMANDS[kind], timeout), list_physical_ids(DEVICES)).chips
        return [DeviceAddress(index, _find_bus_id(chip.second_row[1])) for index, chip in enumerate(chips) if chip]
    text = _read_tool(("nvidia-smi", "--query-gpu=index,uuid,pci.bus_id", "--format=csv,noheader"), timeout)
    rows = re.findall(r"^(\d+), (GPU-[\w-]+), (.*)", text, re.M)
    return [DeviceAddress(int(index), _find_bus_id(bus_id), uuid) for index, uuid, bus_id in rows]


def read_npu_firmware(timeout: float = TOOL_TIMEOUT_SECONDS) -> str:
    """Return the distinct firmware versions of the NPUs, joined with `+`. The rest of the output has serial numbers."""
    cards = {str(chip.card) for chip in parse_table(_read_tool(COMMANDS["npu"], timeout)).chips if chip}
    boards = "\n".join(_read_tool(("npu-smi", "info", "-t", "board", "-i", card), timeout) for card in sorted(cards))
    return "+".join(sorted(set(re.findall(r"Firmware Version *: *(\S+)", boards)))) or "unknown"


def encode_devices(kinds: Sequence[DeviceKind]) -> bytes:
    """Return the result of `read_devices` for the controller, with the NPUs' HCCL state."""
    devices = read_devices(kinds)
    if any(device.kind == "npu" and device.model for device in devices):
        state = decide_for_node(devices).state
        devices = [msgspec.structs.replace(each, hccl=state) if each.kind == "npu" else each for each in devices]
    return msgspec.msgpack.encode(devices)


def parse_npu_smi(text: str, physical_ids: Sequence[int] = ()) -> list[DeviceStatus]:
    """Parse `npu-smi info`, given the ids of the device files. An NPU that it omits has failed."""
    version = re.search(r"Version:\s*([^\s|]+)", text)
    driver = version[1] if version else ""
    table = parse_table(text, physical_ids)
    absent = [
        DeviceStatus("npu", None, health="failed", detail=f"card {card} is {OMITTED_NPU}")
        for card in table.absent_cards
    ]
    return [*(_parse_npu(index, driver, chip) for index, chip in enumerate(table.chips)), *absent]


def _find_bus_id(text: str) -> str:
    found = BUS_ID.search(text)
    return found[0].lower() if found else ""


def parse_nvidia_smi(text: str) -> list[DeviceStatus]:
    """Parse the CSV output of a query for GPU_FIELDS. A GPU that has left the bus gives an error line instead."""
    devices = []
    for line in text.splitlines():
        cells = [cell.strip() for cell in line.split(",")]
        fault = GPU_FAULT.search(line)
        if len(cells) == len(GPU_FIELDS) and cells[0].isdecimal():
            devices.append(_parse_gpu(cells, fault[0] if fault else ""))
        elif fault:
            index = re.search(r"GPU(\d+): ", line)  # older drivers give only the bus id
            devices.append(DeviceStatus("gpu", index and int(index[1]), health="failed", detail=_shorten(line)))
    return devices


def _parse_npu(index: int, driver: str, chip: Chip | None) -> DeviceStatus:
    if chip is None:
        return DeviceStatus("npu", index, health="failed", detail=OMITTED_NPU)
    name, status, sensors = chip.first_row
    usage = chip.second_row[2]
    model = " ".join(name.split()[1:])
    health = NPU_HEALTH.get(status.lower(), "unknown")
    if status.lower() == "alarm" and ALARMED_NPU in model:
        health = "warning"
    # The last column is the HBM if the chip has any, and otherwise its DDR memory.
    sizes = [(int(used) * MIB, int(total) * MIB) for used, total in re.findall(r"(\d+)\s*/\s*(\d+)", usage)]
    used, total = next((size for size in reversed(sizes) if size[1]), (None, None))
    return DeviceStatus(
        "npu",
        index,
        model,
        driver,
        health,
        "" if health == "ok" else status,
        _parse_number(_get_word(usage, 0), 100),
        used,
        total,
        _parse_number(_get_word(sensors, 1)),
    )


def _parse_gpu(cells: Sequence[str], fault: str) -> DeviceStatus:
    index, name, driver, utilization, used, total, temperature, errors = cells
    if not fault and _parse_number(errors):
        fault = f"{GPU_FIELDS[-1]}={errors}"
    warning = GPU_QUERY_ERROR if GPU_QUERY_ERROR in cells else ""
    health: DeviceHealth = "ok"
    if fault:
        health = "failed"
    elif warning:
        health = "warning"
    used_bytes, total_bytes = (int(size) * MIB if size.isdecimal() else None for size in (used, total))
    return DeviceStatus(
        "gpu",
        int(index),
        "" if name.startswith("[") else name,
        driver,
        health,
        fault or warning,
        _parse_number(utilization, 100),
        used_bytes,
        total_bytes,
        _parse_number(temperature),
    )


def _get_word(text: str, index: int) -> str:
    return "".join(text.split()[index : index + 1])


def _parse_number(text: str, divisor: float = 1) -> float | None:
    return float(text) / divisor if re.fullmatch(r"-?\d+(\.\d+)?", text) else None


def _shorten(text: str) -> str:
    return " ".join(text.split())[:MAX_DETAIL_CHARACTERS]


def _read_tool(command: Sequence[str], timeout: float) -> str:
    """Return a tool's output whatever its exit code, or why it gave none."""
    timed_out = f"timed out after {timeout:g} s"
    if command[0] in _abandoned and _abandoned[command[0]].poll() is None:
        return timed_out
    try:  # not `subprocess.run`, which waits without a timeout for the process that it has killed
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace"
        )
        assert process.stdout is not None
        with process.stdout:
            return process.communicate(timeout=timeout)[0]
    except subprocess.TimeoutExpired:
        process.kill()
        _abandoned[command[0]] = process
        return timed_out
    except OSError as error:
        return error.strerror or str(error)


def _select_visible(devices: Sequence[DeviceStatus], kind: DeviceKind, timeout: float) -> list[DeviceStatus]:
    """Drop the devices that the operator has hidden from this node, such as a broken one."""
    visible = os.environ.get(VISIBLE_VARIABLES[kind])
    ids = [each.strip() for each in (visible or "").split(",") if each.strip()]
    indices = resolve_device_ids(kind, ids, timeout)
    if visible is None or indices.keys() != set(ids):  # a GPU that has left the bus has no UUID any more
        return list(devices)
    # A fault without a device number may belong to a hidden device.
    return [
        device if device.index is not None else msgspec.structs.replace(device, health="unknown")
        for device in devices
        if device.index is None or device.index in indices.values()
    ]
