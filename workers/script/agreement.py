"""Consensus among a script's ranks on when to save or stop, and on which tensors are replicated.

It uses float32 all-gathers at steps that every rank can compute in advance.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import xxhash
from numpy.typing import NDArray

from workers.numerics.state import Array

Gather = Callable[[Array], Array]
"""All-gathers an array as float32, stacked in rank order."""
POLL_INTERVAL_SECONDS = 0.5
MAX_REASON_BYTES = 512
FLOAT32_INTEGER_BITS = 24
"""The number of integer bits that float32 represents exactly."""


@dataclass(frozen=True, slots=True)
class RankRequest:
    """A rank's request that all ranks save or stop."""

    save: bool = False
    stop: bool = False
    trial: bool = False
    """Whether the ranks exchange the state of their spare processes."""


NOTHING = RankRequest()


class Agreement:
    """Exchanges save and stop requests at the same steps on all ranks."""

    def __init__(self, gather: Gather, now: float) -> None:
        self._gather = gather
        self._next_step = 1
        self._exchanged_at = now
        self._exchanged_step = 0

    def exchange(self, step: int, request: RankRequest, now: float) -> RankRequest:
        """Return all ranks' combined requests after `step` (from 1), or NOTHING if no exchange is due."""
        if step < self._next_step:
            return NOTHING
        seconds = (now - self._exchanged_at) / (step - self._exchanged_step)
        own = np.array([request.save, request.stop, request.trial, seconds], np.float32)
        save, stop, trial, slowest = self._gather(own).max(axis=0)
        # All ranks derive the next exchange from the same gathered time. The interval grows gradually, because early
        # steps may be faster than later ones.
        interval = min(int(POLL_INTERVAL_SECONDS / max(float(slowest), 1e-6)), 2 * (step - self._exchanged_step))
        self._next_step = step + max(1, interval)
        self._exchanged_at = now
        self._exchanged_step = step
        return RankRequest(bool(save), bool(stop), bool(trial))


def find_replicated(arrays: Mapping[str, Array], gather: Gather) -> frozenset[str]:
    """Return the names of the arrays that are bitwise equal on all ranks. Empty if names, shapes or dtypes differ."""
    names = sorted(arrays)
    if not are_equal([(name, arrays[name].shape, arrays[name].dtype.name) for name in names], gather):
        return frozenset()
    digests = [_split_digest(xxhash.xxh3_64_digest(np.ascontiguousarray(arrays[name]).tobytes())) for name in names]
    return frozenset(name for name, is_same in zip(names, _are_same(digests, gather), strict=True) if is_same)


def are_equal(value: object, gather: Gather) -> bool:
    """Return whether all ranks pass a value with the same `repr`."""
    return bool(_are_same([_split_digest(hashlib.sha256(repr(value).encode()).digest())], gather).all())


def agree_on_reason(reason: str, gather: Gather) -> str:
    """Return the reason of the lowest rank that has one, or ""."""
    encoded = reason.encode(errors="replace")[:MAX_REASON_BYTES].ljust(MAX_REASON_BYTES, b"\0")
    rows = gather(np.frombuffer(encoded, np.uint8).astype(np.float32)).astype(np.uint8)
    return next((row.tobytes().rstrip(b"\0").decode(errors="ignore") for row in rows if row.any()), "")


def _split_digest(digest: bytes) -> list[int]:
    """Encode the first 48 bits of a digest as two integers that are exact in float32."""
    bits = int.from_bytes(digest[:6], "big")
    return [bits >> FLOAT32_INTEGER_BITS, bits & ((1 << FLOAT32_INTEGER_BITS) - 1)]


def _are_same(digests: Sequence[Sequence[int]], gather: Gather) -> NDArray[np.bool_]:
    """Return whether each row is equal on all ranks."""
    found = gather(np.array(digests, np.float32))
    same: NDArray[np.bool_] = (found == found[0]).all(axis=(0, 2))
    return same
