"""What would make a job's steps faster, by what its ranks spend them on?

Pure: ranks as the store shows them in, sentences out. It must not change a job.
"""

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any

from workers.messages.reason import Reason

MOST_ADDING = 1 / 6
"""Of a step: with more, a rank computes less than five times as long as it adds with others."""
MOST_WAITING = 0.2
"""Of a step, for the stages beside a rank's own."""
SHARDS_A_STAGE = 4
"""With so many shards for each stage, filling and emptying the stages takes a fifth of a step."""
UNEVEN = 1.5


def advice(ranks: Sequence[Mapping[str, Any]], balance: str) -> list[Reason]:
    """Return what to change. `balance`: as the job's spec says."""
    busy = [rank for rank in ranks if rank["shard_seconds"] > 0 and rank["first_shard"] < rank["end_shard"]]
    if len(busy) < 2:
        return []
    found = list[Reason]()
    times = [rank["shard_seconds"] for rank in busy]
    if max(times) > UNEVEN * min(times) and balance == "even":
        # The others wait for it, whether in sums or for its stage: nothing else is known before that is mended.
        return [Reason.of("advise_balance", rank=_slowest(busy), times=f"{max(times) / min(times):.2g}")]
    stages = 1 + max(rank["stage"] for rank in busy)
    shards = max(rank["end_shard"] - rank["first_shard"] for rank in busy)
    waiting = median(rank["bubble_share"] for rank in busy)
    if waiting > MOST_WAITING and shards < SHARDS_A_STAGE * stages:
        found.append(Reason.of("advise_shards", share=f"{waiting:.0%}", now=shards, wanted=SHARDS_A_STAGE * stages))
    adding = median(rank["reduce_share"] for rank in busy)
    if adding > MOST_ADDING:
        found.append(Reason.of("advise_batch", share=f"{adding:.0%}"))
    return found


def _slowest(ranks: Sequence[Mapping[str, Any]]) -> int:
    return int(max(ranks, key=lambda rank: rank["shard_seconds"])["rank"])
