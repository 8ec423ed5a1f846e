"""All-gather of updated weights for optimizer state sharding (ZeRO-1).

Weights are received in place. If a rank is lost midway, all weights are transferred again before training resumes.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from numpy.typing import NDArray

from workers.collectives.buffers import as_bytes, copy_received
from workers.collectives.group import Group, Outgoing


def all_gather_weights(
    group: Group, ranks: Sequence[int], weights: Mapping[str, NDArray[Any]], weight_shards: Sequence[Sequence[str]]
) -> None:
    """All-gather weights among `ranks`. `weight_shards` lists the weights that each rank has updated."""

    def buffers(place: int) -> list[memoryview]:
        return [as_bytes(weights[name]) for name in weight_shards[place]]

    mine = ranks.index(group.rank)
    incoming = {rank: buffers(place) for place, rank in enumerate(ranks) if place != mine}
    received = group.exchange(dict.fromkeys(incoming, Outgoing(b"", buffers(mine))), incoming)
    for rank, arrival in received.items():
        copy_received(arrival, incoming[rank])
    group.confirm()
