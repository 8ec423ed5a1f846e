"""Exactly-once check: the expected sample ledger, a hash chain of consumed sample ids.

It is computed from the sampler alone, independently of ranks, datasets and logs.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import lru_cache

from workers.numerics.sampling import Sampling
from workers.numerics.state import EMPTY, State, ids_digest, pack_sample_ids

MAX_MICRO_BATCHES = 5_000_000
"""Maximum number of micro-batches to check. This many take about ten seconds."""
STEPS_PER_CHUNK = 500
"""Cache granularity in steps. A running job is checked repeatedly."""


def expected_ledger(sampling: Sampling, steps: int, dropped: Iterable[Sequence[int]] = ()) -> str | None:
    """Return the expected ledger after `steps` steps, or None if it is too expensive. See History.dropped."""
    if steps * sampling.shards > MAX_MICRO_BATCHES:
        return None
    ledger = EMPTY
    by_chunk = defaultdict(list)  # so that a new bad step neither invalidates nor duplicates the earlier chunks
    for step, restore_step in dropped:
        by_chunk[(step - 1) // STEPS_PER_CHUNK].append((step, restore_step))
    for chunk, begin in enumerate(range(0, steps, STEPS_PER_CHUNK)):
        pairs = tuple(by_chunk[chunk])
        ledger = _extend_ledger(sampling, ledger, begin, min(begin + STEPS_PER_CHUNK, steps), pairs)
    return ledger.hex()


@lru_cache(maxsize=1 << 14)
def _extend_ledger(
    sampling: Sampling, ledger: bytes, begin: int, end: int, dropped: tuple[tuple[int, int], ...]
) -> bytes:
    """Return the ledger after the steps from `begin` up to `end`, given the ledger before them."""
    state = State({}, (), ledger=ledger)
    restore_step = dict(dropped)
    for step in range(begin, end):
        digests = (ids_digest(sampling.ids(step, micro_batch)) for micro_batch in range(sampling.occupied(step)))
        state.feed(pack_sample_ids(digests), False, restore_step.get(step + 1))
    return state.ledger
