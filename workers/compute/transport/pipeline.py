"""Transfers between pipeline stages, with either transport."""

from typing import TypeAlias

from workers.collectives.pipe import StageChannel
from workers.collectives.transport import Transport
from workers.common.wire.activity import ActivityPage
from workers.numerics.mesh import RankGroups
from workers.numerics.state import Array

Boundary: TypeAlias = Array
"""The activations or gradients that cross a stage boundary."""


class Pipe(StageChannel):
    """A rank's connection to the adjacent stages."""

    def attach(self, transport: Transport, groups: RankGroups, page: ActivityPage) -> None:
        """Attach to a generation."""
        self.enter(transport.group, groups.before, groups.after, page)
