"""Accelerator discovery and telemetry from `npu-smi` and `nvidia-smi`, without MindSpore.

The tools run as subprocesses with a timeout, because a faulty device can block a driver call forever. The parsers are
tested with recorded output, not on hardware.

A busy NPU is recognized by `npu-smi`'s processes and allocated HBM. The driver keeps only `/dev/davinci_manager` open.
An unprivileged container sees only its own processes, and a privileged one the host's process ids.

An uncorrected ECC error evicts no rank from a GPU with error containment, but stops placement until a reset. Other
processes keep their accuracy, but the counter does not show whether the error was contained.
"""

import os
import re
import subprocess
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from workers.common.wire.devices import VISIBLE_VARIABLES, DeviceHealth, DeviceKind, DeviceStatus, read_cann_version
from workers.host.hccl import decide_for_node
from workers.host.npu_faults import Faults, classify_faults, parse_faults
from workers.host.npu_table import BUS_ID, Chip, list_physical_ids, parse_table

DEVICES = Path("/dev")
TOOL_TIMEOUT_SECONDS = 10.0
MAX_DETAIL_CHARACTERS = 200
MIB = 1 << 20
HEALTH_QUERY_ATTEMPTS = 2
OMITTED_NPU = "missing from `npu-smi info`"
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
CONTAINING_GPU = re.compile(r"\b[AH][18]00\b")
"""GPUs that confine most uncorrected ECC errors to the process that reads the memory. Their reset can wait."""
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
    """Return what `read_devices` does for one kind, and the processes."""
    devices, chips = _read_table(kind, timeout)
    if any(device.health == "failed" and not device.model for device in devices):
        devices, chips = _read_table(kind, timeout)  # one failed query suffices for a tool to omit a device
    deadline = time.monotonic() + 2 * timeout  # the controller drops telemetry that takes a minute
    for position, device in enumerate(devices):
        chip = None if device.index is None else chips.get(device.index)
        if chip and device.health != "ok" and (faults := _read_faults(chip, timeout, deadline)):
            devices[position] = _apply_faults(device, faults)
    return DeviceUsage(devices, {index: chip.processes for index, chip in chips.items()})


def _read_table(kind: DeviceKind, timeout: float) -> tuple[list[DeviceStatus], dict[int, Chip]]:
    """Return the visible devices, and the NPUs' entries by number, from a single run of the tool."""
    text = _read_tool(COMMANDS[kind], timeout)
    chips: dict[int, Chip] = {}
    if kind == "npu":
        physical_ids = list_physical_ids(DEVICES)
        devices = parse_npu_smi(text, physical_ids)
        chips = {index: chip for index, chip in enumerate(parse_table(text, physical_ids).chips) if chip}
    else:
        devices = parse_nvidia_smi(text)
    error = DeviceStatus(kind, None, detail=_shorten(f"{COMMANDS[kind][0]}: {text.strip() or 'no output'}"))
    return _select_visible(devices or [error], kind, timeout), chips


def _read_faults(chip: Chip, timeout: float, deadline: float) -> Faults | None:
    """Return a chip's present status and fault codes, or None. No query starts after the deadline."""
    command = ["npu-smi", "info", "-t", "health", "-i", str(chip.card)]
    if chip.number is not None:  # a query for a whole card prints no codes
        command += ["-c", str(chip.number)]
    for _ in range(HEALTH_QUERY_ATTEMPTS):
        if time.monotonic() < deadline and (faults := parse_faults(_read_tool(command, timeout))):
            return faults
    return None


def _apply_faults(device: DeviceStatus, faults: Faults) -> DeviceStatus:
    health, is_schedulable = classify_faults(faults, device.model)
    detail = "" if health == "ok" else _shorten(" ".join((faults.status, *faults.codes)))
    return msgspec.structs.replace(device, health=health, detail=detail, is_schedulable=is_schedulable)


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
    # The last column is the HBM if the chip has any, and otherwise its DDR memory.
    sizes = [(int(used) * MIB, int(total) * MIB) for used, total in re.findall(r"(\d+)\s*/\s*(\d+)", usage)]
    used, total = next((size for size in reversed(sizes) if size[1]), (None, None))
    device = DeviceStatus(
        "npu",
        index,
        model,
        driver,
        utilization=_parse_number(_get_word(usage, 0), 100),
        memory_used=used,
        memory_total=total,
        temperature=_parse_number(_get_word(sensors, 1)),
    )
    return _apply_faults(device, Faults(status))


def _parse_gpu(cells: Sequence[str], fault: str) -> DeviceStatus:
    index, name, driver, utilization, used, total, temperature, errors = cells
    ecc_errors = f"{GPU_FIELDS[-1]}={errors}" if _parse_number(errors) else ""
    if not fault and not CONTAINING_GPU.search(name):
        fault = ecc_errors
    warning = ecc_errors or (GPU_QUERY_ERROR if GPU_QUERY_ERROR in cells else "")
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
        is_schedulable=not ecc_errors,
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
