"""An estimate of the size of a job's manifests, by which an isolated job is refused before its first step.

The storage gateway limits that size. A rank knows only the names of its peers' tensors, so it extrapolates from the
entries of its own, separately for the frozen weights, which have files of their own.
"""

from collections.abc import Sequence
from functools import lru_cache
from itertools import chain
from random import Random

import msgspec

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.index import TensorSpec
from workers.common.storage.checkpoints.shards import measure_entry
from workers.common.storage.gateway import MAX_PARSED_BYTES
from workers.common.wire.fingerprints import unpack_names
from workers.numerics.state import State
from workers.rank.membership.tensor_names import GenerationTensors
from workers.weights.index import Origins

SUMMARY_BYTES = 6 << 20
"""The reserve for a manifest's summary, which is mostly records."""
SAMPLE_SIZE = 300


def check_manifest_size(state: State, origins: Origins, tensors: GenerationTensors, rank: int) -> None:
    """Raise ProgramError if the storage gateway would refuse the job's manifests."""
    plan = tensors.plan

    def measure(name: str, *, is_frozen: bool) -> int:
        tensor = state.describe(name)
        spec = TensorSpec(tensor.dtype.name, tensor.shape)
        return measure_entry(plan.job, name, spec, msgspec.to_builtins(origins.get(name)), is_frozen=is_frozen)

    count = 0
    size = SUMMARY_BYTES
    for packed, is_frozen in ((tensors.trained, False), (tensors.untrained, True)):
        total = _count_names(frozenset(packed[: plan.layout.ranks]))
        sample = _sample_names(packed[rank])
        count += total
        size += total * sum(measure(name, is_frozen=is_frozen) for name in sample) // max(len(sample), 1)
    if size > MAX_PARSED_BYTES:
        sizes = {"size": size >> 20, "limit": MAX_PARSED_BYTES >> 20}
        raise ProgramError(Reason.of("too_many_tensors", count=count, tensor=plan.layout.tensor, **sizes))


@lru_cache(maxsize=2)  # most generations have the same names
def _count_names(packed: frozenset[bytes]) -> int:
    return len(set(chain.from_iterable(map(unpack_names, packed))))


@lru_cache(maxsize=2)
def _sample_names(packed: bytes) -> Sequence[str]:
    names = unpack_names(packed)
    return Random(0).sample(names, min(len(names), SAMPLE_SIZE))
