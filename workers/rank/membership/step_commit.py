"""Atomic optimizer steps across model-parallel ranks, by two-phase commit.

Each rank announces that it has its reduced gradients, and applies them once all ranks have. After a failure, the next
generation's headers show whether any rank applied the step. If so, all complete it from their retained gradients and
that rank's statistics, which do not depend on the members of either generation.
"""

from functools import partial

from msgspec.structs import replace

from workers.collectives.gather import gather_bytes, gather_distinct
from workers.collectives.reduce import Reduce
from workers.common.wire.headers import Header, StatsShare
from workers.common.wire.protocol import decode, encode
from workers.numerics.records import NO_RECORDS, StepRecords
from workers.numerics.update_stats import (
    GradientTable,
    LocalStats,
    UpdateStats,
    compute_checksum,
    has_non_finite_digest,
)
from workers.rank.membership.regroup import find_partial_step, find_stats_source


class StepCommit:
    """One rank's state in the two-phase commit of a step."""

    def __init__(self) -> None:
        self.records = NO_RECORDS
        """The records of the step that is reduced but not yet applied."""
        self.is_begun = False
        """Whether this rank has updated its ZeRO-1 shard but may lack the other ranks' updates."""
        self.stats = UpdateStats()
        """The statistics of all partitions."""
        self._applied_step = -1
        self._applied_stats = self.stats
        """Kept until the next update, since recovering peers may need them."""

    def measure(self, table: GradientTable, local: LocalStats) -> None:
        """Set `stats` on a rank that holds the whole training state, and so needs no agreement."""
        entries = table.list_entries(local)
        self.stats = table.order.summarize(
            entries,
            local.learning_rate,
            is_finite=local.is_finite,
            has_non_finite_gradient=has_non_finite_digest(entries),
        )

    def agree(
        self, header: Header, reduce: Reduce, table: GradientTable, records: StepRecords, local: LocalStats
    ) -> None:
        """Wait until all members have their reduced gradients, and set `stats`."""
        # Mark the step as pending before the exchange. A peer may get all headers and apply the step although the
        # exchange fails on this rank, which must then complete the step in the next generation.
        self.records = records
        own = table.list_entries(local)
        share = StatsShare(
            table.select_share(own),
            compute_checksum(own),
            local.learning_rate,
            local.is_finite,
            has_non_finite_digest(own),
        )
        shares = [each.stats for each in reduce.gather_headers(replace(header, stats=share)) if each.stats is not None]
        entries = table.assemble([each.entries for each in shares], [each.checksum for each in shares])
        if entries is None:
            [copies] = gather_distinct(partial(gather_bytes, reduce, header), table.rank, own.tobytes())
            entries = table.merge_copies(copies)
        learning_rate = next((each.learning_rate for each in shares if each.learning_rate is not None), None)
        self.stats = table.order.summarize(
            entries,
            learning_rate,
            is_finite=all(each.is_finite for each in shares),
            has_non_finite_gradient=any(each.has_non_finite_gradient for each in shares),
        )

    def mark_applied(self, step: int, *, shares_weights: bool) -> None:
        """Note that this rank has updated its part of the state with `stats`, in the step with this index."""
        self._applied_step = step
        self._applied_stats = self.stats
        self.is_begun = shares_weights

    def annotate_header(self, header: Header) -> Header:
        """Add this rank's commit status to a header at the start of a generation."""
        # After a restore, the statistics belong to a discarded attempt.
        is_current = self.is_begun or header.applied == self._applied_step + 1
        stats_of = self._applied_step if is_current else -1
        return replace(header, is_summed=bool(self.records), is_begun=self.is_begun, stats_of=stats_of)

    def recover(self, reduce: Reduce, headers: tuple[Header, ...], rank: int, applied: int) -> bool:
        """Return whether this rank, at step `applied`, must complete its pending step, and set `stats` if so.

        All members must call this with the same headers.
        """
        step = find_partial_step(headers)
        if step is None or (source := find_stats_source(headers, step)) is None:
            return False
        # A member with nothing to complete must still join this all-gather, or the others would wait for it.
        found = gather_bytes(reduce, headers[rank], encode(self._applied_stats) if rank == source else b"")
        if not self.records or step != applied:
            return False
        self.stats = decode(UpdateStats, found[source])
        return True

    def end(self) -> None:
        """Clear the pending step after all ranks have applied or discarded it."""
        self.records = NO_RECORDS
        self.is_begun = False
