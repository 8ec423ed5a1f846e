"""Checkpoint deduplication: a replicated tensor is written only by the first position in the layout that holds it.

The ranks of the first replica announce their tensor keys when a generation begins. A rank of an earlier release
announces none and skips none, so a mixed generation may write duplicates but never omits a tensor.
"""

import zlib
from collections.abc import Iterable, Sequence

from workers.common.wire.headers import Header
from workers.common.wire.protocol import Layout, decode, encode


def announce_keys(keys: Iterable[str], layout: Layout, rank: int) -> bytes:
    """Return a rank's `Header.tensor_keys`; empty if no other rank needs them."""
    return zlib.compress(encode(sorted(keys))) if rank < layout.ranks - 1 else b""


def find_duplicates(keys: Iterable[str], headers: Sequence[Header], layout: Layout, rank: int) -> frozenset[str]:
    """Return those of a rank's keys that an earlier position in the layout writes."""
    announced = filter(None, (header.tensor_keys for header in headers[: rank % layout.ranks]))
    return frozenset(keys).intersection(key for data in announced for key in decode(list[str], zlib.decompress(data)))
