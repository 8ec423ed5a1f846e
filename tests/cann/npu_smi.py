"""`npu-smi info` for an emulated node, in the table format of a 910B server. It runs without site packages."""

import fcntl
import struct
import sys
from pathlib import Path

from tests.cann.settings import read_settings

FLOCK = struct.Struct("hhqqi4x")
RULE = f"+{'=' * 27}+{'=' * 15}+{'=' * 52}+"
HEADER = """\
| npu-smi 24.1.0                   Version: 24.1.0.emulator                                      |
| NPU   Name                | Health        | Power(W)    Temp(C)           Hugepages-Usage(page)|
| Chip                      | Bus-Id        | AICore(%)   Memory-Usage(MB)  HBM-Usage(MB)        |"""
BOARD = """\
        NPU ID                         : {}
        Serial Number                  : 102400000001
        Software Version               : 24.1.0.emulator
        Firmware Version               : 7.5.0.1.emulator"""
"""Part of `npu-smi info -t board -i ID`. The word in the versions tells `muster doctor` that this is not hardware."""
PROCESS_HEADER = "| NPU     Chip              | Process id    | Process name             | Process memory(MB)      |"
STATUSES = "OK", "Warning", "Alarm", "Critical"
EVENTS = {"lost": ("40F84E00", 3), "hot": ("80E20207", 2), "link_down": ("81078603", 1), "suspected": ("80818C00", 1)}
"""The code and the severity of each fault, as in the driver's dms_events_conf.lst."""


def read_locks(file, start=0, end=2**63 - 1):
    """Return the process id and the length of each lock on a file. The id is 0 for a process of another namespace."""
    if start >= end:
        return []
    request = FLOCK.pack(fcntl.F_WRLCK, 0, start, end - start, 0)
    kind, _, first, length, pid = FLOCK.unpack(fcntl.fcntl(file, fcntl.F_GETLK, request))
    if kind == fcntl.F_UNLCK:
        return []
    return [*read_locks(file, start, first), (pid, length), *read_locks(file, first + length, end)]


def read_usage(folder, index):
    """Return the bytes of a device's memory that are in use, and those of each visible process that has opened it."""
    with Path(folder, f"memory{index}").open() as memory, Path(folder, f"processes{index}").open() as processes:
        sizes = read_locks(memory)
        return sum(size for _, size in sizes), {pid: dict(sizes).get(pid, 0) for pid, _ in read_locks(processes) if pid}


def list_faults(folder, index):
    return sorted(file.suffix[1:] for file in (folder / "faults").glob(f"{index}.*"))


def find_status(faults):
    severity = max((EVENTS[fault][1] for fault in faults if fault in EVENTS), default=0)
    return "UNKNOWN" if "unanswered" in faults else STATUSES[severity]


def describe_health(faults):
    if {"unanswered", "resetting", "unlisted"}.intersection(faults):
        sys.exit("the emulated health query failed")
    names = [fault for fault in faults if fault in EVENTS]
    fields = {
        "Health Status": find_status(faults),
        "Error Code": " ".join(EVENTS[name][0] for name in names),
        "Error Information": f"\n\n\t{'':<30} : ".join(names),
    }
    return "\n".join(f"\t{name:<30} : {value or 'NA'}" for name, value in fields.items())


def describe_node(folder):
    settings = read_settings(folder)
    name = settings["chip"].removeprefix("Ascend")
    total = int(settings["memory_bytes"]) >> 20
    devices = [HEADER, RULE]
    processes = [PROCESS_HEADER, RULE]
    for index in range(int(settings["devices"])):
        if not Path(settings["device_folder"], f"davinci{index}").exists():  # a container has only some of the NPUs
            continue
        used, usage = read_usage(settings["device_folder"], index)
        faults = list_faults(folder, index)
        memory = f"{used >> 20:<5}/ {total}"
        if "unlisted" not in faults:  # the tool skips a card without a physical id
            if "resetting" not in faults:
                sensors = "100.0       50                0    / 0"
                devices.append(f"| {index:<5} {name:<19} | {find_status(faults):<13} | {sensors:<51}|")
            devices.append(f"| {0:<25} | 0000:C{index + 1:X}:00.0  | 0           0    / 0          {memory:<21}|")
            devices.append(RULE)
        rows = [f"| {index:<7} {0:<17} | {pid:<13} | {'python':<24} | {size >> 20:<24}|" for pid, size in usage.items()]
        processes += [*(rows or [f"| {f'No running processes found in NPU {index}':<95}|"]), RULE]
    return "\n".join(devices + processes)


if __name__ == "__main__":
    match sys.argv[2:]:
        case ["info"]:
            print(describe_node(Path(sys.argv[1])))  # noqa: T201
        case ["info", "-t", "board", "-i", card]:
            print(BOARD.format(card))  # noqa: T201
        case ["info", "-t", "health", "-i", card, "-c", "0"]:
            print(describe_health(list_faults(Path(sys.argv[1]), card)))  # noqa: T201
        case arguments:
            sys.exit(f"npu-smi {' '.join(arguments)} is not emulated")
