"""Binding of a rank to the CPUs of its accelerator's NUMA node, which sysfs gives for the device's PCI address.

Linux allocates a page on the node of the CPU that first touches it, so the rank's memory follows without a policy. A
rank gets the whole node, because fixed cores could be busy ones. Tested on mock sysfs folders, not on hardware.

A rank stays unbound if each rank of the NUMA node would get fewer CPUs than `MIN_CPUS`, `threads` or `resources.cpu`,
as in a small cpuset. The effect of binding on speed is not measured.
"""

import math
import os
from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

from workers.common.messages.reason import Reason
from workers.common.wire.devices import VISIBLE_VARIABLES
from workers.common.wire.protocol import Work
from workers.host.telemetry import locate_devices, resolve_device_ids

BINDING_VARIABLE = "MUSTER_BIND_NUMA"
"""If it is 0 on a node or in a job's `environment`, ranks are not bound."""
PCI_DEVICES = Path("/sys/bus/pci/devices")
MIN_CPUS = 4
"""Per rank, for Python, MindSpore's launch threads and the driver's."""


@dataclass(frozen=True, slots=True)
class NumaNode:
    """A NUMA node and its CPUs."""

    number: int
    cpus: frozenset[int]


@dataclass(frozen=True, slots=True)
class Binding:
    """The CPUs of a rank, or none if it stays unbound, and the line for its log."""

    cpus: tuple[int, ...]
    reason: Reason


def choose_binding(own: NumaNode | None, nodes: Collection[NumaNode], allowed: Set[int], needed: int) -> Binding:
    """Bind to the allowed CPUs of `own`, unless it has fewer than `needed` for each of its devices.

    `nodes` has the NUMA node of each of the machine's devices.
    """
    if own is None:
        return Binding((), Reason.of("numa_unknown"))
    cpus = tuple(sorted(own.cpus & allowed))
    least = needed * sum(node.number == own.number for node in nodes)
    if len(cpus) == len(allowed):
        return Binding((), Reason.of("numa_already_local", number=own.number))
    if len(cpus) < least:
        return Binding((), Reason.of("numa_too_few_cpus", number=own.number, count=len(cpus), least=least))
    return Binding(cpus, Reason.of("numa_bound", number=own.number, cpus=format_cpus(cpus)))


def find_binding(work: Work, outer: Mapping[str, str]) -> Binding:
    """Return the binding of a rank with an accelerator. `outer` is its host's environment."""
    if {**outer, **work.environment}.get(BINDING_VARIABLE) == "0":
        return Binding((), Reason.of("numa_disabled", name=BINDING_VARIABLE))
    visible = outer.get(VISIBLE_VARIABLES[work.device], "")
    index = resolve_device_ids(work.device, [visible]).get(visible) if visible else None
    found = {device.index: read_numa_node(device.bus_id) for device in locate_devices(work.device)}
    nodes = [node for node in found.values() if node is not None]
    needed = max(MIN_CPUS, work.threads, math.ceil(work.cpu)) * math.floor(1 / work.device_share)
    return choose_binding(None if index is None else found.get(index), nodes, os.sched_getaffinity(0), needed)


def read_numa_node(bus_id: str) -> NumaNode | None:
    """Return the NUMA node of a PCI device, or None if the firmware or a virtual machine does not tell it."""
    try:
        number = int((PCI_DEVICES / bus_id / "numa_node").read_text())
        cpus = parse_cpus((PCI_DEVICES / bus_id / "local_cpulist").read_text())
    except (OSError, ValueError):
        return None
    return NumaNode(number, cpus) if number >= 0 else None


def parse_cpus(text: str) -> frozenset[int]:
    """Parse the kernel's list format, such as `0-23,96-119`. Raises ValueError."""
    ranges = (item.partition("-") for item in text.strip().split(",") if item)
    return frozenset(cpu for first, _, last in ranges for cpu in range(int(first), int(last or first) + 1))


def format_cpus(cpus: Iterable[int]) -> str:
    """Format ascending CPU numbers in the kernel's list format."""
    runs = [[cpu for _, cpu in run] for _, run in groupby(enumerate(cpus), lambda pair: pair[1] - pair[0])]
    return ",".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
