"""Summation of the gradients of tied weights, within and across pipeline stages.

Each use of a tied weight has its own gradient slot. A running sum visits the uses in a fixed order, and the last holder
returns the total to the others, so the result does not depend on where the uses are, or on the transport. Between
hosts, transfers follow the ring of pipeline ranks, because large generations connect only adjacent stages. The first
and last stages are adjacent.

Adding the uses after the all-reduce takes one exchange per step, instead of one per micro-batch.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np

from workers.collectives.buffers import as_bytes, copy_received
from workers.collectives.group import Group, Outgoing
from workers.common.errors import WireError
from workers.common.wire.protocol import decode, encode
from workers.numerics.flat_buffer import Floats, Slot
from workers.numerics.mesh import RankGroups

CHUNK = 1 << 19
"""Floats per message, which bounds the receive buffer."""

Move = Callable[[Any, int, Sequence[int], Any], None]
"""Given (total, source, targets, use), replaces each target's total with the source's, plus `use` unless that is None.

The source and the targets are pipeline ranks, and all ranks of the pipeline make the same calls. `total` and `use` are
vectors in host or device memory (`Value`), and may be the same one.
"""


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
            sum_tied_weight(weight, local, partial(_StageRing(group, groups.pp_group).move, weight.name))


def sum_tied_weight(weight: TiedWeight, local: Mapping[str, Any], move: Move) -> None:
    """Write a tied weight's total to the first of `local`, this rank's gradients by slot name."""
    total = next(iter(local.values()), np.empty(0, np.float32))
    for (_, source), (name, target) in pairwise(weight.uses):
        move(total, source, [target], local.get(name))
    last = weight.uses[-1][1]
    if others := sorted({stage for _, stage in weight.uses + weight.copies} - {last}):
        move(total, last, others, None)


def find_route(source: int, target: int, stages: int) -> list[int]:
    """Return the pipeline ranks on the shorter path around the ring, including both ends."""
    forward = (target - source) % stages
    backward = (source - target) % stages
    direction = 1 if forward <= backward else -1
    return [(source + direction * hop) % stages for hop in range(min(forward, backward) + 1)]


def _sum_locally(gradients: Sequence[Floats]) -> None:
    for gradient in gradients[1:]:
        np.add(gradients[0], gradient, out=gradients[0])


class _StageRing:
    """Chunked transfers between any two ranks of a pipeline."""

    def __init__(self, group: Group, ranks: Sequence[int]) -> None:
        self._group = group
        self._ranks = ranks

    def move(self, name: str, total: Floats, source: int, targets: Sequence[int], use: Floats | None) -> None:
        """See Move. The ranks between the source and a target relay the total."""
        rank = self._group.rank
        for target in targets:
            route = [self._ranks[stage] for stage in find_route(source, target, len(self._ranks))]
            if route == [rank] and use is not None:
                total += use
            elif rank == route[0]:
                self._send(route[1], name, total)
            elif rank == route[-1]:
                self._receive(route[-2], name, total, use)
            elif rank in route:
                self._relay(route[route.index(rank) - 1], route[route.index(rank) + 1])

    def _send(self, peer: int, name: str, values: Floats) -> None:
        self._group.exchange({peer: Outgoing(encode((name, len(values))))}, {})
        for part in _split(len(values)):
            self._group.exchange({peer: Outgoing(b"", [as_bytes(values[part])])}, {})

    def _receive(self, peer: int, name: str, total: Floats, use: Floats | None) -> None:
        size = len(total)
        announced = self._receive_header(peer)
        if announced != (name, size):
            raise WireError(f"rank {peer} sent the tied gradient {announced}, expected {(name, size)}")
        buffer = np.empty(min(size, CHUNK), np.float32)
        for part in _split(size):
            arrival = self._group.exchange({}, {peer: [as_bytes(buffer[: part.stop - part.start])]})[peer]
            values = np.frombuffer(arrival.buffers[0], np.float32)
            if use is None:
                total[part] = values
            else:
                np.add(values, use[part], out=total[part])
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
