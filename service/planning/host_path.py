"""Bandwidth models of the transports of Muster's programs on accelerators: through host memory, or with HCCL.

No default was measured on an accelerator.

Of the default bandwidths, `pcie` is the empirical value in MindStudio Insight's manual, and `reduce` comes from one
measurement of a 64 MB all-reduce on two x86 ranks. The others are assumed. HCCL is assumed to reach 75% of a link
within a node, and 100 Gbit/s per device across nodes, until `muster doctor` has measured it.
"""

from dataclasses import dataclass
from functools import lru_cache
from math import ceil, inf
from typing import Final

from service.planning.assumptions import HOST_BYTES_PER_SECOND, LINK_BYTES_PER_SECOND
from workers.common.wire.hccl import MESH_DEVICES
from workers.numerics.rounds import Ranks, find_blocks

ELEMENT_BYTES: Final = 4
"""Gradients, partial sums and activations are exchanged in fp32."""
LATENCY: Final = 1e-4
"""Fixed time of an exchange between ranks, in seconds."""
MESH_LINKS: Final = MESH_DEVICES - 1
"""The links of a 910B to the other devices of its node."""


@dataclass(frozen=True, slots=True)
class HostPath:
    """Bandwidths on the path through the host, in bytes/s."""

    pcie: float = HOST_BYTES_PER_SECOND
    """Between a device and its host, in each direction."""
    copy: float = 8e9
    """A copy within host memory, into the buffer that other ranks read."""
    reduce: float = 3.2e9
    """Bus bandwidth of Muster's collectives per rank: the tensor size divided by the time of a two-rank all-reduce."""
    network: float = 12.5e9
    """The host's network interface, which all ranks of a node share."""

    def download_seconds(self, size: float) -> float:
        """Return the time to move `size` bytes from a device into a communication buffer."""
        return size / self.pcie + size / self.copy

    def upload_seconds(self, size: float) -> float:
        """Return the time to move `size` bytes to a device."""
        return size / self.pcie

    def get_bandwidth(self, peers: int) -> float:
        """Return the bandwidth of a rank that exchanges data with this many peers at once."""
        return self.reduce

    def exchange_seconds(self, received: float, from_other_nodes: float, peers: int = 1) -> float:
        """Return the time in which each rank receives `received` bytes and its node `from_other_nodes` bytes."""
        return LATENCY + max(received / self.get_bandwidth(peers), from_other_nodes / self.network)

    def all_reduce_seconds(self, size: float, group: int, stride: int, node: int) -> float:
        """Return the time of a reduce-scatter and an all-gather in host memory.

        The `group` members are `stride` ranks apart, on nodes of `node` ranks. Each rank exchanges one chunk with every
        other member, so the members on one node do not combine their traffic.
        """
        chunks = 2 * size / group
        from_other_nodes = node * _count_remote(group, stride, node) * chunks
        return self.exchange_seconds((group - 1) * chunks, from_other_nodes, group - 1)

    def partial_sum_seconds(self, size: float, group: int, node: int) -> float:
        """Return the device-to-device time of a tensor-parallel sum, in which each rank reads all partial sums."""
        exchange = self.exchange_seconds((group - 1) * size, node * _count_remote(group, 1, node) * size)
        return self.download_seconds(size) + exchange + self.upload_seconds(size)

    def scatter_seconds(self, size: float, group: int, stride: int, node: int) -> float:
        """Return the device-to-device time in which a rank exchanges `size` bytes with each other group member."""
        total = (group - 1) * size
        exchange = self.exchange_seconds(total, node * _count_remote(group, stride, node) * size, group - 1)
        return self.download_seconds(total) + exchange + self.upload_seconds(total)

    @property
    def speed(self) -> float:
        """The device-to-device bandwidth of one rank within a node."""
        return 1 / (2 / self.pcie + 1 / self.copy + 1 / self.reduce)

    def send_seconds(self, size: float, group: int, stride: int, node: int) -> float:
        """Return the device-to-device time of a transfer to the next of `group` pipeline stages."""
        senders = min(stride, node) if group * stride > node else 0
        return self.download_seconds(size) + self.exchange_seconds(size, senders * size) + self.upload_seconds(size)


@dataclass(frozen=True, slots=True)
class HcclPath(HostPath):
    """The same exchanges between the devices of 910B nodes, which have one link to each peer in their node."""

    pcie: float = inf
    copy: float = inf
    reduce: float = 0.75 * LINK_BYTES_PER_SECOND
    """The usable share of one link."""
    network: float = 8 * 12.5e9
    """Each of a node's eight devices has its own interface."""

    def get_bandwidth(self, peers: int) -> float:
        """Return the total bandwidth in bytes/s of one link per peer, up to MESH_LINKS links."""
        return self.reduce * min(max(1, peers), MESH_LINKS)

    def exchange_seconds(self, received: float, from_other_nodes: float, peers: int = 1) -> float:
        """See HostPath.exchange_seconds. Across nodes, a rank serves its peers in turn, at its interface's pace."""
        bandwidth = self.network / MESH_DEVICES if from_other_nodes else self.get_bandwidth(peers)
        return LATENCY + received / bandwidth

    def all_reduce_seconds(self, size: float, group: int, stride: int, node: int) -> float:
        """See HostPath.all_reduce_seconds. Across nodes, the members on one node combine their traffic."""
        blocks = _place_blocks(group, stride, node)
        if len(blocks) == 1:
            return HostPath.all_reduce_seconds(self, size, group, stride, node)
        share = size / min(map(len, blocks))
        peers = max(map(len, blocks)) - 1
        within = self.exchange_seconds(2 * peers * share, 0, peers)
        return within + HostPath.all_reduce_seconds(self, share, len(blocks), node, node)

    def partial_sum_seconds(self, size: float, group: int, node: int) -> float:
        """Return the time of a tensor-parallel sum, as a reduce-scatter and an all-gather in one level."""
        return HostPath.all_reduce_seconds(self, size, group, 1, node)


@lru_cache(maxsize=1024)
def _place_blocks(group: int, stride: int, node: int) -> tuple[Ranks, ...]:
    return find_blocks(tuple(range(group)), [str(member * stride // node) for member in range(group)])


def _count_remote(group: int, stride: int, node: int) -> int:
    """Return the number of a group's members on other nodes than a given member."""
    on_same_node = ceil(node / stride)
    return max(0, group - on_same_node)
