"""All-gather of updated weights for optimizer state sharding (ZeRO-1).

Weights are received in place. If a rank is lost midway, all weights are transferred again before training resumes.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from numpy.typing import NDArray

from workers.collectives.buffers import raw, settle
from workers.collectives.port import Group, Parcel


def share_updates(
    group: Group, ranks: Sequence[int], weights: Mapping[str, NDArray[Any]], dealt: Sequence[Sequence[str]]
) -> None:
    """All-gather weights among `ranks`. `dealt` lists the weights that each rank has updated."""

    def buffers(place: int) -> list[memoryview]:
        return [raw(weights[name]) for name in dealt[place]]

    mine = ranks.index(group.rank)
    incoming = {rank: buffers(place) for place, rank in enumerate(ranks) if place != mine}
    came = group.exchange(dict.fromkeys(incoming, Parcel(b"", buffers(mine))), incoming)
    for rank, arrival in came.items():
        settle(arrival, incoming[rank])
    group.confirm()
