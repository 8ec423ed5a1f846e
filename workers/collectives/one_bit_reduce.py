"""All-reduce of 1-bit gradients (workers/numerics/one_bit.py).

Each micro-batch's gradient is quantized when it is computed. A block's reducer decodes all micro-batches, adds them in
order, and quantizes the mean, which every rank then decodes. A single rank does the same, so the result does not depend
on the layout. Headers, small tensors and buffers go through an ordinary all-reduce.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from workers.collectives.buffers import as_bytes
from workers.collectives.grid_reduce import GridReduce
from workers.collectives.group import Group, Outgoing
from workers.collectives.mixed_reduce import agree_on_routes
from workers.collectives.tree import Accumulator, Totals, TreeReduce
from workers.common.wire.headers import Header
from workers.common.wire.protocol import Plan
from workers.numerics import one_bit
from workers.numerics.flat_buffer import FlatLayout, Floats, Slot, lay_out
from workers.numerics.grid import grid_of
from workers.numerics.mesh import RankGroups
from workers.numerics.one_bit import BLOCK, CODE_WORDS, MEAN, Codes
from workers.numerics.one_bit_routes import CodeRoutes, CodeTransfer, Round, route_flat, route_grid, route_tensors
from workers.numerics.reduction import Subtree

CHUNK_BLOCKS = 128
"""Blocks processed at a time, chosen to keep temporaries in the L2 cache."""


class CodeStore:
    """The codes that a rank holds, by micro-batch and block range.

    They are in private memory, so messages always arrive in place.
    """

    def __init__(self) -> None:
        self._regions = defaultdict[int, list[tuple[range, Codes]]](list)

    def get(self, micro_batch: int, blocks: range) -> Codes:
        """Return a view of the codes, and allocate them unless an earlier request included these blocks."""
        for held, codes in self._regions[micro_batch]:
            if held.start <= blocks.start and blocks.stop <= held.stop:
                return codes[blocks.start - held.start : blocks.stop - held.start]
        codes = np.zeros((len(blocks), CODE_WORDS), np.uint16)
        self._regions[micro_batch].append((blocks, codes))
        return codes


class OneBitReduce:
    """1-bit all-reduce for one generation. `create` returns the all-reduce for the slots that are not quantized."""

    def __init__(
        self,
        group: Group,
        layout: FlatLayout,
        plan: Plan,
        groups: RankGroups,
        create: Callable[[FlatLayout], GridReduce | TreeReduce],
    ) -> None:
        self._group = group
        self._micro_batches = range(*groups.micro_batches)
        self._slots = {slot.name: slot for slot in layout.slots}
        sizes = one_bit.select_quantized(layout)
        self.names = frozenset(sizes)
        """The quantized slots, whose ranges in the partial sums are ignored."""
        bounds = pairwise(accumulate(map(one_bit.count_blocks, sizes.values()), initial=0))
        self._blocks = {name: range(*each) for name, each in zip(sizes, bounds, strict=True)}
        identities = [one_bit.identify_blocks(name, size) for name, size in sizes.items()]
        self._identities = np.concatenate([np.empty(0, np.uint64), *identities])
        self._rest = lay_out([(slot.name, slot.kind, slot.shape) for slot in layout.slots if slot.name not in sizes])
        self._inner = create(self._rest)
        self._routes = _plan_routes(group, plan, groups, self._blocks)
        self._codes = CodeStore()
        for micro_batch in (*self._micro_batches, MEAN):
            self._codes.get(micro_batch, range(len(self._identities)))
        self.times = self._inner.times
        self._key = (0, 0)
        self._pushed = 0

    def begin(self, key: tuple[int, int], micro_batch_count: int, result: Floats, sums: Accumulator) -> None:
        """Start a step, in which `sums` passes each micro-batch of the quantized slots to `push`."""
        self._key = key
        self._pushed = 0
        sums.divert(self.names, self.push)

    def push(self, micro_batch: int, name: str, value: NDArray[Any]) -> None:
        """Quantize one micro-batch's gradient of a slot."""
        for blocks, values in self._split_tensor(name, value.reshape(-1)):
            self._encode(micro_batch, blocks, one_bit.to_blocks(values))
        self._pushed += 1

    def gather_headers(self, header: Header) -> tuple[Header, ...]:
        """All-gather the headers and return them in rank order."""
        return self._inner.gather_headers(header)

    def collect(self, header: Header, micro_batch_count: int, mine: Mapping[Subtree, Floats]) -> Totals:
        """All-gather the headers and start the all-reduce of the slots that are not quantized."""
        computed = sum(micro_batch < micro_batch_count for micro_batch in self._micro_batches)
        assert self._pushed == computed * len(self.names), "every quantized slot got every micro-batch"
        return self._inner.collect(
            header, micro_batch_count, {node: self._extract_rest(flat) for node, flat in mine.items()}
        )

    def finish(self, totals: Totals, result: Floats) -> None:
        """Complete the all-reduce, and write the mean of all slots to `result`."""
        rest = self._rest.empty()
        self._inner.finish(totals, rest)
        for slot in self._rest.slots:
            np.copyto(self._slots[slot.name].cut(result), slot.cut(rest))
        began = time.perf_counter()
        exchanged = self.times.exchange_seconds
        self._exchange(self._routes.scatter, totals.micro_batch_count)
        for blocks in self._routes.reduces:
            self._reduce_blocks(blocks, totals)
        self._exchange(self._routes.gather, totals.micro_batch_count)
        for name in self._blocks:
            self._decode_mean(self._slots[name], result)
        self.times.sum_seconds += time.perf_counter() - began - (self.times.exchange_seconds - exchanged)

    def _extract_rest(self, flat: Floats) -> Floats:
        rest = self._rest.empty()
        for slot in self._rest.slots:
            np.copyto(slot.cut(rest), self._slots[slot.name].cut(flat))
        return rest

    def _reduce_blocks(self, owned: range, totals: Totals) -> None:
        """Decode all micro-batches, and quantize their mean."""
        for blocks in _split_chunks(owned):
            total = self._decode(0, blocks)
            for micro_batch in range(1, totals.micro_batch_count):
                total += self._decode(micro_batch, blocks)
            total /= np.float32(totals.weight)
            self._encode(MEAN, blocks, total)

    def _decode_mean(self, slot: Slot, result: Floats) -> None:
        for blocks, values in self._split_tensor(slot.name, slot.cut(result)):
            values[:] = self._decode(MEAN, blocks).reshape(-1)[: len(values)]

    def _encode(self, micro_batch: int, blocks: range, values: Floats) -> None:
        identities = self._identities[blocks.start : blocks.stop]
        self._codes.get(micro_batch, blocks)[...] = one_bit.encode_blocks(values, identities, (*self._key, micro_batch))

    def _decode(self, micro_batch: int, blocks: range) -> Floats:
        identities = self._identities[blocks.start : blocks.stop]
        return one_bit.decode_blocks(self._codes.get(micro_batch, blocks), identities, (*self._key, micro_batch))

    def _split_tensor(self, name: str, values: NDArray[Any]) -> Iterator[tuple[range, NDArray[Any]]]:
        """Yield the blocks and values of each chunk of a slot."""
        first = self._blocks[name].start
        for blocks in _split_chunks(self._blocks[name]):
            yield blocks, values[(blocks.start - first) * BLOCK : (blocks.stop - first) * BLOCK]

    def _exchange(self, rounds: Sequence[Round], micro_batch_count: int) -> None:
        began = time.perf_counter()
        for each in rounds:
            outgoing = {
                peer: Outgoing(b"", buffers)
                for peer, buffers in self._list_buffers(each.sends, micro_batch_count).items()
            }
            self._group.exchange(outgoing, self._list_buffers(each.receives, micro_batch_count))
        self.times.exchange_seconds += time.perf_counter() - began

    def _list_buffers(
        self, transfers: Sequence[CodeTransfer], micro_batch_count: int
    ) -> Mapping[int, Sequence[memoryview]]:
        """Return the buffers by peer. An epoch's last step may have only `micro_batch_count` micro-batches."""
        buffers = defaultdict[int, list[memoryview]](list)
        for each in transfers:
            buffers[each.peer] += [
                as_bytes(self._codes.get(micro_batch, each.blocks))
                for micro_batch in each.micro_batches
                if micro_batch < micro_batch_count
            ]
        return buffers


def _plan_routes(group: Group, plan: Plan, groups: RankGroups, blocks: Mapping[str, range]) -> CodeRoutes:
    micro_batches = {rank: range(member.begin, member.end) for rank, member in enumerate(plan.members)}
    if plan.smaller is not None:
        sizes = {name: len(span) for name, span in blocks.items()}
        return route_tensors(group.rank, micro_batches, blocks, agree_on_routes(group, plan, sizes))
    micro_batches = {rank: micro_batches[rank] for rank in groups.dp_group}
    everything = range(sum(map(len, blocks.values())))
    if plan.is_grid:
        return route_grid(group.rank, micro_batches, everything, grid_of(groups.dp_group, group.size))
    return route_flat(group.rank, micro_batches, everything)


def _split_chunks(blocks: range) -> Iterator[range]:
    return (blocks[begin : begin + CHUNK_BLOCKS] for begin in range(0, len(blocks), CHUNK_BLOCKS))
