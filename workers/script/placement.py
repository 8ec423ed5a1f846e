"""Placement rules of HCCL and NCCL for the ranks of one process group, as pure functions.

Source of the Ascend rules: "Precautions" in the distributed training guide of CANN 8.5,
https://www.hiascend.com/document/detail/en/TensorFlowCommercial/850/migration/tfmigr2/tfmigr2_000029.html
Not run on hardware.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

from workers.common.messages.reason import Reason
from workers.common.wire.devices import DeviceKind

ASCEND_910A = "ascend910"
"""MindSpore's name for the first-generation chips: 910A, 910ProA, 910ProB, 910PremiumA and 910B without a digit."""
RANKS_PER_910A_NODE = (1, 2, 4, 8)
NPUS_PER_RING = 4
"""A 910A server has two HCCS rings: NPUs 0 to 3, and 4 to 7."""


@dataclass(frozen=True, slots=True)
class RankPlacement:
    """The node and accelerator of one rank."""

    node: str
    device: str = ""
    """The accelerator's physical number or UUID. Empty if the rank has none, or if it is unknown."""
    chip: str = ""
    """The NPU family, as MindSpore names it."""


def find_placement_problem(kind: DeviceKind, ranks: Sequence[RankPlacement]) -> Reason | None:
    """Return why these ranks, in rank order, cannot form a process group, or None."""
    shared = _find_shared_device(ranks)
    if shared is not None or kind != "npu":
        return shared
    devices: dict[str, list[str]] = {}
    for node, group in groupby(ranks, lambda rank: rank.node):
        if node in devices:
            numbers = ", ".join(str(number) for number, rank in enumerate(ranks) if rank.node == node)
            return Reason.of("script_ranks_not_consecutive", node=node, ranks=numbers)
        devices[node] = [rank.device for rank in group]
    return _check_910a(devices) if any(rank.chip == ASCEND_910A for rank in ranks) else None


def _find_shared_device(ranks: Sequence[RankPlacement]) -> Reason | None:
    owners: dict[tuple[str, str], int] = {}
    for number, rank in enumerate(ranks):
        if not rank.device:
            continue
        first = owners.setdefault((rank.node, rank.device), number)
        if first != number:
            return Reason.of("script_device_shared", first=first, second=number, device=rank.device, node=rank.node)
    return None


def _check_910a(devices: Mapping[str, Sequence[str]]) -> Reason | None:
    counts = [len(node_devices) for node_devices in devices.values()]
    if len(set(counts)) > 1 or counts[0] not in RANKS_PER_910A_NODE:
        return Reason.of("script_910a_counts", counts=" + ".join(map(str, counts)))
    for node, node_devices in devices.items():
        rings = {int(device) // NPUS_PER_RING for device in node_devices if device.isdecimal()}
        if len(node_devices) <= NPUS_PER_RING and len(rings) > 1:
            return Reason.of("script_910a_rings", node=node, devices=", ".join(sorted(node_devices)))
    return None
