"""Gradient accumulation over a rank's micro-batches, in a fixed binary-tree order for bitwise reproducibility.

Gradients are merged as they arrive, so only about log2(micro-batches) partial sums are kept. In the copying
mode they stay on the device, and only the sum of each subtree is downloaded. There, small gradients are joined into
buckets, each of which takes one addition and one download.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from workers.collectives.memory import discard_pages
from workers.compute.device.arithmetic import FLOAT32, adds_like_host, round_on_device, rounds_like_host
from workers.compute.device.arrays import DeviceArray, Value, concatenate, make_full, to_host
from workers.compute.device.downloads import CopyStream, Downloads
from workers.compute.device.pinned import MAX_PINNED_BYTES
from workers.numerics.digests import CHUNK, digest_array, start_digest
from workers.numerics.flat_buffer import FlatLayout, Floats, Kind, Slot, merge
from workers.numerics.reduction import Subtree, merges_after
from workers.numerics.rounding import round_to_bf16, rounded
from workers.numerics.state import Array

MAX_JOINED_ELEMENTS = 1 << 20
"""A larger gradient is a bucket of its own, because copying it takes longer than launching a kernel."""
MAX_BUCKET_ELEMENTS = MAX_PINNED_BYTES // FLOAT32.itemsize
"""The download of a larger bucket would block the host."""


class Pool:
    """A free list of flat buffers, which avoids allocation in each step.

    `first` is handed out before any other. It is the optimizer's input, so the all-reduce works in place.
    """

    def __init__(self, layout: FlatLayout, make: Callable[[], Floats], first: Floats) -> None:
        self.slots = {slot.name: slot for slot in layout.slots}
        self._make = make
        self._first = first
        self._free = [first]

    def take(self) -> Floats:
        """Return a buffer without clearing it."""
        return self._free.pop(0) if self._free else self._make()

    def release(self, buffers: Sequence[Floats]) -> None:
        """Keep buffers for reuse."""
        self._free = sorted([*self._free, *buffers], key=lambda buffer: buffer is not self._first)

    def trim(self, count: int) -> None:
        """Free the unused buffers beyond `count`, but never the first."""
        del self._free[max(1, count) :]

    def free_memory(self) -> None:
        """Return the memory of all buffers to the OS. The pool stays usable."""
        self.trim(1)
        discard_pages(self._first)


class GradientAccumulator:
    """Accumulates micro-batch gradients into one partial sum per subtree.

    Each slot must get its micro-batches in order, but slots may be at different micro-batches.
    """

    def __init__(self, pool: Pool, nodes: Sequence[Subtree], group_size: int = 1) -> None:
        self._pool = pool
        self._nodes = nodes
        self._group_size = group_size
        self._stack = [pool.take() for _ in nodes]
        """The completed subtrees, followed by the partial sums of the current one."""
        self._depths = dict.fromkeys(pool.slots, 0)
        self.sums = dict(zip(nodes, self._stack, strict=True))
        """The buffers in which the sums of the subtrees form."""
        self.on_ready: Callable[[str], None] = lambda name: None
        """Called when a slot has got its last micro-batch."""
        self._diverted: dict[str, Callable[[int, str, Array], None]] = {}
        self.digested: Collection[str] = ()
        self.digests: dict[str, int] = defaultdict(int)
        """For each slot in `digested`, a digest of what the all-reduce gets."""

    def divert(self, names: Collection[str], consume: Callable[[int, str, Array], None]) -> None:
        """Pass each micro-batch of these slots to `consume` instead of accumulating it."""
        self._diverted = dict.fromkeys(names, consume)
        self._depths = {name: depth for name, depth in self._depths.items() if name not in names}

    def push(self, micro_batch: int, name: str, value: Value) -> None:
        """Accumulate a slot's next micro-batch."""
        if name in self._diverted:
            array = to_host(value)
            self._diverted[name](micro_batch, name, array)
            if name in self.digested:
                self.digests[name] ^= digest_array(array.astype(np.float32, copy=False), f"{name} {micro_batch}")
            return
        self._merge(micro_batch, name, to_host(value))
        if micro_batch == self._nodes[-1][1] - 1:
            self.on_ready(name)

    def push_piece(self, name: str, subtree: Subtree, begin: int, total: Array) -> None:
        """Accumulate the sum of a slot's next micro-batches, from element `begin` on. Pieces must come in order."""
        slot = self._pool.slots[name]
        node, merges = self._locate(subtree)
        write = _add_down if merges else _copy_to
        end = begin + total.size
        write(slot.kind, [slot.cut(flat)[begin:end] for flat in self._select_buffers(name, merges)], total)
        if end < slot.end - slot.begin:
            return
        self._depths[name] += 1 - merges
        if subtree[1] == node[1] and name in self.digested:
            self.digests[name] ^= digest_array(slot.cut(self.sums[node]), f"{name} {node[0]}")
        if subtree[1] == self._nodes[-1][1]:
            self.on_ready(name)

    def find_place(self, name: str, subtree: Subtree) -> Floats | None:
        """Return the memory to which `push_piece` would copy a slot's next sum, or None if it would add that."""
        slot = self._pool.slots[name]
        _, merges = self._locate(subtree)
        return None if merges else slot.view(self._select_buffers(name, 0)[0])

    def _locate(self, subtree: Subtree) -> tuple[Subtree, int]:
        """Return the node that contains a subtree, and the number of merges that the subtree's sum is due."""
        last = subtree[1] - 1
        node = next(node for node in self._nodes if last < node[1])
        return node, merges_after(node, last, self._group_size) - merges_after(subtree, last, self._group_size)

    def _select_buffers(self, name: str, merges: int) -> list[Floats]:
        """Return the last `merges` buffers with a slot's partial sums, or without a merge its next free one."""
        depth = self._depths[name]
        if merges == 0 and depth == len(self._stack):
            self._stack.append(self._pool.take())
        return self._stack[depth - merges : depth] if merges else self._stack[depth : depth + 1]

    def _merge(self, micro_batch: int, name: str, value: Array) -> None:
        """Push a slot's next micro-batch on its stack. If a merge is due, add it directly to the top."""
        slot = self._pool.slots[name]
        node = next(node for node in self._nodes if micro_batch < node[1])
        # A running total would compute ((0 + 1) + 2) + 3, whereas two ranks compute (0 + 1) + (2 + 3). So outside an
        # accumulation group, a partial sum waits on the stack until its sibling in the tree is complete.
        merges = merges_after(node, micro_batch, self._group_size)
        write = _add_down if merges else _copy_to
        tops = [slot.view(flat) for flat in self._select_buffers(name, merges)]
        self._depths[name] += 1 - merges
        completes_subtree = micro_batch >= node[1] - 1
        if not completes_subtree or name not in self.digested:
            write(slot.kind, tops, value)
            return
        # A subtree's sum is hashed piece by piece as it forms, because reading it from memory again takes longer.
        digest = start_digest(f"{name} {node[0]}")
        if value.shape != slot.shape:
            value = np.broadcast_to(value, slot.shape)
        source = value.reshape(-1)
        tops = [top.reshape(-1) for top in tops]
        for begin in range(0, source.size, CHUNK):
            pieces = [top[begin : begin + CHUNK] for top in tops]
            write(slot.kind, pieces, source[begin : begin + CHUNK])
            digest.update(pieces[0].data)
        self.digests[name] ^= digest.intdigest()

    def advance(self) -> None:
        """Use the time in which the device computes. There is nothing to do on the host."""

    def finish(self) -> dict[Subtree, Floats]:
        """Return the sums of the subtrees, and release the other buffers."""
        assert set(self._depths.values()) <= {len(self._nodes)}, "every slot got every micro-batch"
        self._pool.release(self._stack[len(self._nodes) :])
        return self.sums

    def release(self) -> None:
        """Return all buffers to the pool."""
        self._pool.release(self._stack)


@dataclass(slots=True)
class Bucket:
    """Slots of one kind that the device accumulates as one vector."""

    slots: list[Slot]
    size: int = 0
    arrived: dict[int, dict[str, DeviceArray]] = field(default_factory=lambda: defaultdict(dict))
    """The values of the micro-batches that some slots still lack."""
    partial_sums: list[DeviceArray] = field(default_factory=list)


def assign_buckets(slots: Iterable[Slot]) -> dict[str, Bucket]:
    """Return the bucket of each slot."""
    buckets = {}
    last: Bucket | None = None
    for slot in slots:
        is_small = slot.end - slot.begin <= MAX_JOINED_ELEMENTS
        if not (is_small and last and _has_room(last, slot)):
            last = Bucket([])
        last.slots.append(slot)
        last.size += slot.end - slot.begin
        buckets[slot.name] = last
        if not is_small:
            last = None
    return buckets


def _has_room(bucket: Bucket, slot: Slot) -> bool:
    return bucket.slots[0].kind == slot.kind and bucket.size + slot.end - slot.begin <= MAX_BUCKET_ELEMENTS


class DeviceAccumulator(GradientAccumulator):
    """Accumulates the slots of the given `kinds` on the device, in the same order, and downloads each subtree's sum."""

    def __init__(
        self, pool: Pool, nodes: Sequence[Subtree], kinds: Collection[Kind], stream: CopyStream, group_size: int = 1
    ) -> None:
        super().__init__(pool, nodes, group_size)
        self._buckets = assign_buckets(slot for slot in pool.slots.values() if slot.kind in kinds)
        self._downloads = Downloads(stream)

    def divert(self, names: Collection[str], consume: Callable[[int, str, Array], None]) -> None:
        """Pass each micro-batch of these slots to `consume`, and form the buckets again without them."""
        super().divert(names, consume)
        self._buckets = assign_buckets(self._pool.slots[name] for name in self._buckets if name not in self._diverted)

    def push(self, micro_batch: int, name: str, value: Value) -> None:
        """See GradientAccumulator.push. The value is kept, and must not change afterwards."""
        if name not in self._buckets:
            super().push(micro_batch, name, value)
            return
        assert isinstance(value, DeviceArray)
        bucket = self._buckets[name]
        bucket.arrived[micro_batch][name] = self._convert(self._pool.slots[name], value)
        if len(bucket.arrived[micro_batch]) == len(bucket.slots):
            self._merge_bucket(micro_batch, bucket)

    def push_subtree(self, name: str, subtree: Subtree, total: DeviceArray) -> None:
        """Accumulate the sum of a slot's next micro-batches. The slot must have more than MAX_JOINED_ELEMENTS."""
        last = subtree[1] - 1
        self._buckets[name].arrived[last][name] = total
        self._merge_bucket(last, self._buckets[name], merges_after(subtree, last, self._group_size))

    def pop_group_sum(self, name: str) -> DeviceArray:
        """Remove the running sum of such a slot's incomplete accumulation group. `push_subtree` puts it back."""
        return self._buckets[name].partial_sums.pop()

    def _convert(self, slot: Slot, value: DeviceArray) -> DeviceArray:
        value = value.astype(np.float32, copy=False)
        if value.shape != slot.shape:  # broadcast, as on the host
            value *= make_full(slot.shape, 1, np.float32)
        return value

    def _merge_bucket(self, micro_batch: int, bucket: Bucket, merged: int = 0) -> None:
        arrived = bucket.arrived.pop(micro_batch)
        node = next(node for node in self._nodes if micro_batch < node[1])
        merges = merges_after(node, micro_batch, self._group_size) - merged
        total = self._add(bucket, [arrived[slot.name] for slot in bucket.slots], merges)
        if micro_batch < node[1] - 1:
            bucket.partial_sums.append(total)
        else:
            self._complete(bucket, node, total)

    def _add(self, bucket: Bucket, values: Sequence[DeviceArray], merges: int) -> DeviceArray:
        """Return the sum of a micro-batch's values and the bucket's last `merges` partial sums, which it replaces."""
        kind = bucket.slots[0].kind
        total = _round(kind, concatenate(values) if len(values) > 1 else values[0])
        for _ in range(merges):
            total = _round(kind, bucket.partial_sums.pop() + total)
        return total

    def _complete(self, bucket: Bucket, node: Subtree, total: DeviceArray) -> None:
        """Download the sum of a subtree."""
        first = bucket.slots[0]
        if len(bucket.slots) > 1:  # the flat buffer has padding between the slots
            staged = np.empty(total.shape, np.float32)
            self._downloads.request(total, staged, partial(self._split_bucket, bucket, node, staged))
        else:
            self._downloads.request(total, first.view(self.sums[node]), partial(self._count_subtree, first.name, node))

    def advance(self) -> None:
        """Start the downloads of complete sums."""
        self._downloads.advance()

    def finish(self) -> dict[Subtree, Floats]:
        """Wait for the downloads, and return the sums of the subtrees."""
        self._downloads.advance(waits=True)
        return super().finish()

    def release(self) -> None:
        """Cancel the downloads, and return all buffers to the pool."""
        self._downloads.cancel()
        self._buckets.clear()
        super().release()

    def _split_bucket(self, bucket: Bucket, node: Subtree, staged: Floats) -> None:
        for slot in bucket.slots:
            size = slot.end - slot.begin
            slot.cut(self.sums[node])[...] = staged[:size]
            staged = staged[size:]
            self._count_subtree(slot.name, node)

    def _count_subtree(self, name: str, node: Subtree) -> None:
        self._hash_download(name, node)
        self._depths[name] += 1
        if self._depths[name] == len(self._nodes):
            self.on_ready(name)

    def _hash_download(self, name: str, node: Subtree) -> None:
        if name in self.digested:
            self.digests[name] ^= digest_array(self._pool.slots[name].cut(self.sums[node]), f"{name} {node[0]}")


def find_device_kinds(layout: FlatLayout) -> frozenset[Kind]:
    """Return the layout's reductions that the device computes exactly as the host does.

    "max" is not among them, because implementations differ on NaNs and signed zeros.
    """
    kinds = {slot.kind for slot in layout.slots if slot.kind != "max" and adds_like_host(FLOAT32)}
    return frozenset(kind for kind in kinds if kind != "rounded" or rounds_like_host())


def _copy_to(kind: Kind, tops: Sequence[Floats], value: Array) -> None:
    np.copyto(tops[0], value)
    if kind == "rounded":
        round_to_bf16(tops[0])


def _add_down(kind: Kind, tops: Sequence[Floats], value: Array) -> None:
    """Add a value to the last partial sum, and each partial sum to the one before it."""
    value = rounded(value) if kind == "rounded" else value
    for top in reversed(tops):
        merge(kind, top, value)
        value = top


def _round(kind: Kind, value: DeviceArray) -> DeviceArray:
    return round_on_device(value) if kind == "rounded" else value
