"""Summation of the gradients of tied weights, within and across pipeline stages.

Each use of a tied weight has its own gradient slot. A running sum visits the uses in a fixed order, and the last holder
returns the total to the others, so the result does not depend on where the uses are. Transfers follow the ring of
pipeline ranks, because large generations connect only adjacent stages. The first and last stages are adjacent.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np

from workers.collectives.buffers import as_bytes, copy_received
from workers.collectives.group import Group, Outgoing
from workers.common.errors import WireError
from workers.common.wire.protocol import decode, encode
from workers.numerics.flat_buffer import Floats, Slot
from workers.numerics.mesh import RankGroups

CHUNK = 1 << 19
"""Floats per message, which bounds the receive buffer."""


@dataclass(frozen=True, slots=True)
class TiedWeight:
    """A weight that several blocks use, or a buffer that several pipeline ranks hold."""

    name: str
    uses: tuple[tuple[str, int], ...]
    """The slot name and pipeline rank of each use, in summation order."""
    copies: tuple[tuple[str, int], ...] = ()
    """The slot name and pipeline rank of each holder that adds nothing, and only gets the total."""


def sum_tied_gradients(
    group: Group | None,
    groups: RankGroups | None,
    tied: Sequence[TiedWeight],
    slots: Mapping[str, Slot],
    reduced: Floats,
) -> None:
    """Write each tied weight's total gradient to the slot of its first local use.

    All ranks of a pipeline must pass the same `tied`. Peers may read the totals in place, so a barrier must follow
    before `reduced` changes. Without a group, only the local uses are added.
    """
    for weight in tied:
        local = {name: slots[name].cut(reduced) for name, _ in weight.uses + weight.copies if name in slots}
        if group is None or groups is None:
            _sum_locally([local[name] for name, _ in weight.uses if name in local])
        else:
            _sum_across_stages(_StageRing(group, groups.pp_group), weight, local)


def find_route(source: int, target: int, stages: int) -> list[int]:
    """Return the pipeline ranks on the shorter path around the ring, including both ends."""
    forward = (target - source) % stages
    backward = (source - target) % stages
    direction = 1 if forward <= backward else -1
    return [(source + direction * hop) % stages for hop in range(min(forward, backward) + 1)]


def _sum_locally(gradients: Sequence[Floats]) -> None:
    for gradient in gradients[1:]:
        np.add(gradients[0], gradient, out=gradients[0])


def _sum_across_stages(ring: "_StageRing", weight: TiedWeight, local: Mapping[str, Floats]) -> None:
    total = next(iter(local.values()), np.empty(0, np.float32))
    for (_, source), (name, target) in pairwise(weight.uses):
        for part, running in ring.transfer(weight.name, total, source, target):
            np.add(running, local[name][part], out=total[part])
    last = weight.uses[-1][1]
    for holder in sorted({stage for _, stage in weight.uses + weight.copies} - {last}):
        for part, values in ring.transfer(weight.name, total, last, holder):
            total[part] = values


class _StageRing:
    """Chunked transfers between any two ranks of a pipeline."""

    def __init__(self, group: Group, ranks: Sequence[int]) -> None:
        self._group = group
        self._ranks = ranks

    def transfer(self, name: str, values: Floats, source: int, target: int) -> Iterator[tuple[slice, Floats]]:
        """Yield the source's `values` on the target, in chunks. Other ranks yield nothing, but send or relay."""
        rank = self._group.rank
        route = [self._ranks[stage] for stage in find_route(source, target, len(self._ranks))]
        if route == [rank]:
            yield slice(None), values
        elif rank == route[0]:
            self._send(route[1], name, values)
        elif rank == route[-1]:
            yield from self._receive(route[-2], name, len(values))
        elif rank in route:
            self._relay(route[route.index(rank) - 1], route[route.index(rank) + 1])

    def _send(self, peer: int, name: str, values: Floats) -> None:
        self._group.exchange({peer: Outgoing(encode((name, len(values))))}, {})
        for part in _split(len(values)):
            self._group.exchange({peer: Outgoing(b"", [as_bytes(values[part])])}, {})

    def _receive(self, peer: int, name: str, size: int) -> Iterator[tuple[slice, Floats]]:
        announced = self._receive_header(peer)
        if announced != (name, size):
            raise WireError(f"rank {peer} sent the tied gradient {announced}, expected {(name, size)}")
        buffer = np.empty(min(size, CHUNK), np.float32)
        for part in _split(size):
            arrival = self._group.exchange({}, {peer: [as_bytes(buffer[: part.stop - part.start])]})[peer]
            yield part, np.frombuffer(arrival.buffers[0], np.float32)
        self._group.confirm()

    def _relay(self, source: int, target: int) -> None:
        name, size = self._receive_header(source)
        self._group.exchange({target: Outgoing(encode((name, size)))}, {})
        buffer = np.empty(min(size, CHUNK), np.float32)
        for part in _split(size):
            chunk = [as_bytes(buffer[: part.stop - part.start])]
            copy_received(self._group.exchange({}, {source: chunk})[source], chunk)
            self._group.confirm()
            self._group.exchange({target: Outgoing(b"", chunk)}, {})

    def _receive_header(self, peer: int) -> tuple[str, int]:
        return decode(tuple[str, int], self._group.exchange({}, {peer: ()})[peer].header)


def _split(size: int) -> Iterator[slice]:
    return (slice(begin, min(begin + CHUNK, size)) for begin in range(0, size, CHUNK))
