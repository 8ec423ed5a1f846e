"""Atomic optimizer steps across model-parallel ranks, by two-phase commit.

Each rank announces that it has its reduced gradients, and applies them once all ranks have. After a failure, the next
generation's headers show whether any rank applied the step. If so, all complete it from their retained gradients.
"""

from collections import defaultdict

import msgspec

from workers.collectives.reduce import Reduce
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.compute.engine.step import UpdateStats
from workers.numerics.digests import NON_FINITE, add_digests
from workers.rank.regroup import find_partial_step


class StepCommit:
    """One rank's state in the two-phase commit of a step."""

    def __init__(self) -> None:
        self._local_stats = UpdateStats({})
        """This rank's statistics. Kept until the next step, since recovering peers may need them."""
        self._index = -1
        """The step that `_local_stats` belongs to."""
        self.records: tuple[MicroBatchRecord, ...] = ()
        """The records of the step that is reduced but not yet applied."""
        self.is_begun = False
        """Whether this rank has updated its ZeRO-1 shard but may lack the other ranks' updates."""
        self.stats = UpdateStats({})
        """The statistics of all partitions."""

    def agree(self, header: Header, reduce: Reduce, records: tuple[MicroBatchRecord, ...], local: UpdateStats) -> None:
        """Wait until all members have their reduced gradients."""
        self.records = records
        self._local_stats = local
        self._index = header.applied
        self._merge_stats(reduce.gather_headers(self.annotate_header(header)))

    def annotate_header(self, header: Header) -> Header:
        """Add this rank's commit status and statistics to a header."""
        status = {
            "is_summed": bool(self.records),
            "is_begun": self.is_begun,
            "learning_rate": self._local_stats.learning_rate,
            "digests": self._local_stats.digests,
            "is_finite": self._local_stats.is_finite,
        }
        return msgspec.structs.replace(header, **status, squares=self._local_stats.squares, squares_of=self._index)

    def must_complete(self, headers: tuple[Header, ...], applied: int) -> bool:
        """Return whether this rank, at step `applied`, must complete its pending step."""
        if not self.records or find_partial_step(headers) != applied:
            return False
        self._merge_stats(headers)
        return True

    def end(self) -> None:
        """Clear the pending step after all ranks have applied or discarded it."""
        self.records = ()
        self.is_begun = False

    def _merge_stats(self, headers: tuple[Header, ...]) -> None:
        current = [header for header in headers if header.squares_of == self._index]
        self.stats = UpdateStats(
            {name: value for header in current for name, value in header.squares.items()},
            next((header.learning_rate for header in current if header.learning_rate is not None), None),
            _merge_digests(current),
            all(header.is_finite for header in current),
        )


def _merge_digests(headers: list[Header]) -> dict[str, int]:
    """Combine the ranks' digests of each gradient, so that one wrong copy of a replicated gradient changes the sum."""
    copies = defaultdict[str, set[int]](set)
    for header in headers:
        for name, digest in header.digests.items():
            copies[name].add(digest)
    return {name: NON_FINITE if NON_FINITE in digests else add_digests(digests) for name, digests in copies.items()}
