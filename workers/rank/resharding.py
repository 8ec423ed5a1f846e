"""In-process resharding: the partitions of the model that a rank holds while its layout changes.

In blocks and eager mode, a rank builds its partition for another layout without compiling. Partitions share the
tensors that they have in common. The previous partition is kept until all members have entered the new layout, because
until then a failure may make the controller continue in either one. Its next plan selects one.

Page faults in the new partition dominate the transfer. Taking them in advance on another thread raises the peak memory,
and without a spare core it mostly moves the stall to the preceding step.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Generic, Protocol, TypeVar

from workers.common.errors import PartitionReleased
from workers.common.messages.reason import Reason
from workers.numerics.mesh import Mesh

Partition = TypeVar("Partition")


class Partitioner(Protocol[Partition]):
    """A built program that is independent of the layout."""

    def prepare(self, mesh: Mesh, active: Partition) -> Partition:
        """Build a partition that shares tensors with `active`. Its other tensors use no memory until written."""

    def release_except(self, active: Partition) -> None:
        """Free the tensors of all other partitions."""


class Partitions(Generic[Partition]):
    """A rank's active partition, the standby for the next layout, and the previous one during a change."""

    def __init__(self, partitioner: Partitioner[Partition], mesh: Mesh, active: Partition) -> None:
        self._partitioner = partitioner
        self._mesh = mesh
        self.active = active
        self._standby: dict[Mesh, Partition] = {}
        self._previous: dict[Mesh, Partition] = {}

    def prepare_standby(self, mesh: Mesh | None) -> None:
        """Replace the standby, or drop it if `mesh` is None. Raises ProgramError if the program refuses the layout."""
        if self._standby:
            self._drop_standby()
        if mesh is None or mesh == self._mesh:
            return
        try:
            self._standby = {mesh: self._partitioner.prepare(mesh, self.active)}
        except Exception:
            self._drop_standby()
            raise

    @contextmanager
    def reshard(self, mesh: Mesh) -> Iterator[Partition]:
        """Yield the partition to fill. It becomes active on success, and is freed on failure."""
        self.release_previous()
        if mesh == self._mesh:
            yield self.active
            return
        if mesh not in self._standby:  # an earlier attempt has freed it
            self.prepare_standby(mesh)
        try:
            yield self._standby[mesh]
        except Exception:
            self._drop_standby()
            raise
        self._previous = {self._mesh: self.active}
        self._mesh = mesh
        self.active = self._standby.pop(mesh)

    def select(self, mesh: Mesh) -> None:
        """Activate the partition that a plan expects, and free the other one. Raises PartitionReleased."""
        if mesh != self._mesh:
            if mesh not in self._previous:
                raise PartitionReleased(Reason.of("partition_released"))
            self._mesh = mesh
            self.active = self._previous[mesh]
        self.release_previous()

    def release_previous(self) -> None:
        """Free the previous partition. Must precede the next optimizer update, which changes the shared tensors."""
        if self._previous:
            self._previous = {}
            self._drop_standby()

    def _drop_standby(self) -> None:
        self._standby = {}
        if not self._previous:
            self._partitioner.release_except(self.active)
