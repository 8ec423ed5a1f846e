"""Gradient accumulation over a rank's micro-batches, in the fixed tree order.

Gradients are merged as they arrive, so only about log2(micro-batches) partial sums are kept.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from workers.numerics.flat_buffer import FlatLayout, Floats, Slot, merge
from workers.numerics.reduction import Subtree, merges_after
from workers.numerics.rounding import round_to_bf16, rounded
from workers.numerics.state import Array


@dataclass(slots=True)
class Pool:
    """A free list of flat buffers, which avoids allocation in each step."""

    layout: FlatLayout
    make: Callable[[], Floats]
    free: list[Floats] = field(default_factory=list)
    slots: dict[str, Slot] = field(init=False)

    def __post_init__(self) -> None:
        """Index the slots by name."""
        self.slots = {slot.name: slot for slot in self.layout.slots}

    def take(self) -> Floats:
        """Return a buffer without clearing it."""
        return self.free.pop() if self.free else self.make()


class GradientAccumulator:
    """Accumulates micro-batch gradients into one partial sum per subtree."""

    def __init__(self, pool: Pool, nodes: Sequence[Subtree]) -> None:
        self._pool, self._nodes = pool, nodes
        self._stack: list[Floats] = []
        self.done: dict[Subtree, Floats] = {}
        """The sums of the completed subtrees."""

    def push(self, shard: int, leaf: Mapping[str, Array]) -> None:
        """Accumulate the next micro-batch."""
        node = next(node for node in self._nodes if shard < node[1])
        self._merge(merges_after(node, shard), leaf)
        if shard == node[1] - 1:
            self.done[node] = self._stack.pop()

    def release(self) -> None:
        """Return all buffers to the pool."""
        self._pool.free.extend([*self.done.values(), *self._stack])
        self.done, self._stack = {}, []

    def _merge(self, merges: int, leaf: Mapping[str, Array]) -> None:
        """Push a micro-batch on the stack of partial sums. If a merge is due, add it directly to the top."""
        if merges == 0:
            flat = self._pool.take()
            for name, value in leaf.items():
                slot = self._pool.slots[name]
                np.copyto(slot.view(flat), value)
                if slot.kind == "rounded":
                    round_to_bf16(slot.view(flat))
            self._stack.append(flat)
            return
        top = self._stack[-1]
        for name, value in leaf.items():
            slot = self._pool.slots[name]
            merge(slot.kind, slot.view(top), rounded(value) if slot.kind == "rounded" else value)
        for _ in range(merges - 1):
            right = self._stack.pop()
            for section in self._pool.layout.sections:
                part = slice(section.begin, section.end)
                merge(section.kind, self._stack[-1][part], right[part])
            self._pool.free.append(right)


def merge_virtual_stages(
    whole: Pool, each: Sequence[GradientAccumulator], pools: Sequence[Pool]
) -> dict[Subtree, Floats]:
    """Combine the partial sums of several virtual stages into the rank's flat buffers."""
    found: dict[Subtree, Floats] = {}
    for node in each[0].done:
        found[node] = whole.take()
        for sums, pool in zip(each, pools, strict=True):
            for slot in pool.layout.slots:
                whole.slots[slot.name].view(found[node])[...] = slot.view(sums.done[node])
    return found
