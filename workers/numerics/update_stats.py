"""The gradient statistics of a step, assembled from arrays in the order of the gradients' names.

Each gradient's squared norm is sent by one of the ranks that hold it, so the traffic does not depend on the number of
ranks. Only sums of digests are needed, so a block's gradients with the same holders send one. The other holders send a
checksum, which shows whether their copies are equal.

Only after a mismatch do ranks exchange the entries of each distinct copy, so that a wrong copy still changes its
block's fingerprint.

Exchanging the statistics only within a replica would need connections that the grid lacks, and a second exchange to
compare the replicas.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, groupby
from typing import TypeVar

import msgspec
import numpy as np
from numpy.typing import NDArray

from workers.numerics.digests import NON_FINITE, NUMBERED, find_block
from workers.numerics.reduction import tree_sum_rows

Entries = NDArray[np.uint64]
"""A row for each gradient: the bits of its squared norm, and its digest."""
Indices = NDArray[np.intp]
Scalar = TypeVar("Scalar", bound=np.generic)
SQUARES = 0
DIGEST = 1


@dataclass(frozen=True, slots=True)
class LocalStats:
    """The statistics of one rank's reduced gradients."""

    squares: Mapping[str, float]
    """The sum of squares of each gradient."""
    learning_rate: float | None = None
    digests: Mapping[str, int] = field(default_factory=dict)
    is_finite: bool = True
    """Whether the gradients and buffers may be applied."""


class UpdateStats(msgspec.Struct, frozen=True, array_like=True):
    """The statistics of the whole model's reduced gradients. They do not depend on the layout."""

    squares: float | None = None
    """The squared global norm, if the step has one."""
    learning_rate: float | None = None
    is_finite: bool = True
    has_non_finite_gradient: bool = False
    blocks: tuple[int, ...] = ()
    """The digest of each block, in the order of `GradientOrder.blocks`."""

    @property
    def overflows(self) -> bool:
        """Whether any gradient is non-finite. Squares of finite gradients cannot overflow float64."""
        return self.squares is not None and not math.isfinite(self.squares)


class GradientNames:
    """The names of one rank's gradients, in the order in which it measures them."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = [*names]
        self._sorted = np.array(sorted(range(len(self._names)), key=self._names.__getitem__), np.intp)

    def list_values(self, by_name: Mapping[str, float], dtype: type[Scalar]) -> NDArray[Scalar]:
        """Return a value for each gradient, sorted by name."""
        # Looking the names up takes three times as long as confirming their order.
        values = by_name.values() if [*by_name] == self._names else map(by_name.__getitem__, self._names)
        return np.fromiter(values, dtype, len(self._names))[self._sorted]


class GradientOrder:
    """The positions of all gradients when sorted by name. A partition is the sorted names that some ranks hold."""

    def __init__(self, partitions: Sequence[Sequence[str]]) -> None:
        held = [*chain.from_iterable(partitions)]
        names = [name for name, _ in groupby(sorted(held))]
        positions = dict(zip(names, range(len(names)), strict=True))
        self.size = len(names)
        self.positions: Indices = np.fromiter(map(positions.__getitem__, held), np.intp, len(held))
        """The positions of each partition's gradients, concatenated."""
        self.bounds: Indices = np.cumsum([0, *map(len, partitions)])
        """Where each partition begins in `positions`, and where the last one ends."""
        members = _group_by_block(names)
        self.blocks = tuple(sorted(members))
        self._by_block = np.array([*chain.from_iterable(members[block] for block in self.blocks)], np.intp)
        self._block_bounds: Indices = np.cumsum([0, *(len(members[block]) for block in self.blocks)])
        self.owners = np.empty(self.size, np.intp)
        """The last partition that has each gradient."""
        self.owners[self.positions] = np.repeat(np.arange(len(partitions)), np.diff(self.bounds))
        self.leaders = self._find_leaders(len(partitions))
        """For each gradient, the first one of its group, whose entry is sent with the sum of the group's digests."""

    def _find_leaders(self, partition_count: int) -> Indices:
        """Group each partition's gradients by block. One in several partitions forms a group of its own."""
        blocks = np.empty(self.size, np.intp)
        blocks[self._by_block] = np.repeat(np.arange(len(self.blocks)), np.diff(self._block_bounds))
        is_shared = np.bincount(self.positions) > 1
        keys = np.where(is_shared, -1 - np.arange(self.size), blocks * partition_count + self.owners)
        _, firsts, groups = np.unique(keys, return_index=True, return_inverse=True)
        leaders: Indices = firsts[groups]
        return leaders

    def get_positions(self, partition: int) -> Indices:
        """Return the positions of a partition's gradients."""
        return self.positions[self.bounds[partition] : self.bounds[partition + 1]]

    def summarize(
        self, entries: Entries, learning_rate: float | None, *, is_finite: bool, has_non_finite_gradient: bool
    ) -> UpdateStats:
        """Return the statistics, given the entries of all gradients."""
        squares = float(tree_sum_rows(entries[:, SQUARES].view(np.float64))) if self.size else None
        blocks = _sum_segments(entries[:, DIGEST][self._by_block], self._block_bounds)
        return UpdateStats(squares, learning_rate, is_finite, has_non_finite_gradient, tuple(blocks.tolist()))


class GradientTable:
    """Assigns each gradient's entry to a sender, and assembles the entries of all ranks."""

    def __init__(self, order: GradientOrder, partitions: Sequence[int], rank: int, names: GradientNames) -> None:
        """`partitions` has each rank's partition in `order`, and `names` are the gradients of `rank`."""
        self.order = order
        self.rank = rank
        self._partitions = np.array(partitions, np.intp)
        self._names = names
        senders = _choose_senders(order, self._partitions)
        own = order.get_positions(partitions[rank])
        self._sent = np.flatnonzero(senders[own] == rank)
        self._own_leaders = np.searchsorted(own, order.leaders[own])
        self._sent_leaders = self._sent[self._own_leaders[self._sent] == self._sent]
        self._leaders = np.flatnonzero(order.leaders == np.arange(order.size))
        word_senders = np.concatenate((senders, senders[self._leaders]))
        self._words = np.empty(len(word_senders), np.intp)
        """The index in the concatenated shares of each gradient's norm, and then of each group's digest."""
        self._words[np.argsort(word_senders, kind="stable")] = np.arange(len(word_senders))

    def list_entries(self, stats: LocalStats) -> Entries:
        """Return the entries of this rank's gradients."""
        squares = self._names.list_values(stats.squares, np.float64)
        return np.column_stack((squares.view(np.uint64), self._names.list_values(stats.digests, np.uint64)))

    def select_share(self, entries: Entries) -> bytes:
        """Return the norms that this rank sends, followed by its sums of digests."""
        sums = np.zeros(len(entries), np.uint64)
        np.add.at(sums, self._own_leaders, entries[:, DIGEST])
        words: Entries = np.concatenate((entries[self._sent, SQUARES], sums[self._sent_leaders]))
        return words.tobytes()

    def assemble(self, shares: Sequence[bytes], checksums: Sequence[int]) -> Entries | None:
        """Return the entries of all gradients, or None if some rank's copy of one differs from the sender's.

        A group's leader has the sum of its digests, and its other gradients have 0.
        """
        words = np.frombuffer(b"".join(shares), np.uint64).take(self._words)
        entries = np.zeros((self.order.size, 2), np.uint64)
        entries[:, SQUARES] = words[: self.order.size]
        entries[self._leaders, DIGEST] = words[self.order.size :]
        expected = _sum_segments(entries[:, DIGEST][self.order.positions], self.order.bounds)
        return entries if expected[self._partitions].tolist() == list(checksums) else None

    def merge_copies(self, rank_entries: Sequence[bytes]) -> Entries:
        """Return the entries of all gradients, given all entries of each rank.

        A gradient has its last holder's norm. Its distinct digests are added, so that one wrong copy changes the sum.
        """
        by_rank = [*zip(self._partitions.tolist(), rank_entries, strict=True)]
        copies = [*dict.fromkeys(by_rank[::-1])][::-1]
        positions = np.concatenate([self.order.get_positions(partition) for partition, _ in copies])
        found = _join_entries([data for _, data in copies])
        entries = np.zeros((self.order.size, 2), np.uint64)
        entries[positions, SQUARES] = found[:, SQUARES]
        distinct = np.unique(np.column_stack((positions.astype(np.uint64), found[:, DIGEST])), axis=0)
        np.add.at(entries[:, DIGEST], distinct[:, 0].astype(np.intp), distinct[:, 1])
        entries[positions[found[:, DIGEST] == NON_FINITE], DIGEST] = NON_FINITE
        return entries


def compute_checksum(entries: Entries) -> int:
    """Return the sum of the entries' digests, modulo 2**64."""
    return int(entries[:, DIGEST].sum())


def has_non_finite_digest(entries: Entries) -> bool:
    """Return whether one of a rank's own gradients is not finite."""
    return NON_FINITE in entries[:, DIGEST]


def _choose_senders(order: GradientOrder, partitions: Indices) -> Indices:
    """Deal each partition's gradients to its ranks in turn. One in several partitions goes to the last."""
    ranks = np.argsort(partitions, kind="stable")
    counts = np.bincount(partitions)
    firsts = np.cumsum(counts) - counts
    turns = np.empty(order.size, np.intp)
    turns[order.positions] = np.arange(len(order.positions))
    senders: Indices = ranks[firsts[order.owners] + turns % counts[order.owners]]
    return senders


def _group_by_block(names: Sequence[str]) -> dict[str, list[int]]:
    """Return the positions of each block's gradients among sorted names."""
    members: dict[str, list[int]] = {}
    begin = 0
    while begin < len(names):
        block = find_block(names[begin])
        # All names that begin with "layers.3." are in one block, and "/" is the character after ".".
        end = bisect_left(names, block + "/", begin) if NUMBERED.match(names[begin]) else begin + 1
        members.setdefault(block, []).extend(range(begin, end))
        begin = end
    return members


def _join_entries(parts: Sequence[bytes]) -> Entries:
    return np.frombuffer(b"".join(parts), np.uint64).reshape(-1, 2)


def _sum_segments(values: NDArray[np.uint64], bounds: Indices) -> NDArray[np.uint64]:
    """Return the sums between consecutive bounds, modulo 2**64. Unlike `reduceat`, this allows empty segments."""
    totals = np.zeros(len(values) + 1, np.uint64)
    np.cumsum(values, out=totals[1:])
    sums: NDArray[np.uint64] = totals[bounds[1:]] - totals[bounds[:-1]]
    return sums
