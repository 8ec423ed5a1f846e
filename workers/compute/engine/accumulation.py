"""Gradient accumulation over a rank's micro-batches, in the fixed tree order.

Gradients are merged as they arrive, so only about log2(micro-batches) partial sums are kept.
"""

from collections.abc import Callable, Sequence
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
    """Accumulates micro-batch gradients into one partial sum per subtree.

    Each slot must get its micro-batches in order, but slots may be at different micro-batches.
    """

    def __init__(self, pool: Pool, nodes: Sequence[Subtree]) -> None:
        self._pool, self._nodes = pool, nodes
        self._stack = [pool.take() for _ in nodes]
        """The completed subtrees, followed by the partial sums of the current one."""
        self._depths = dict.fromkeys(pool.slots, 0)

    def push(self, shard: int, name: str, value: Array) -> None:
        """Push a slot's next micro-batch on its stack. If a merge is due, add it directly to the top."""
        slot, depth = self._pool.slots[name], self._depths[name]
        merges = merges_after(next(node for node in self._nodes if shard < node[1]), shard)
        self._depths[name] = depth + 1 - merges
        if merges == 0:
            if depth == len(self._stack):
                self._stack.append(self._pool.take())
            np.copyto(top := slot.view(self._stack[depth]), value)
            if slot.kind == "rounded":
                round_to_bf16(top)
            return
        value = rounded(value) if slot.kind == "rounded" else value
        for flat in reversed(self._stack[depth - merges : depth]):
            merge(slot.kind, top := slot.view(flat), value)
            value = top

    def finish(self) -> dict[Subtree, Floats]:
        """Return the sums of the subtrees, and release the other buffers."""
        assert set(self._depths.values()) <= {len(self._nodes)}, "every slot got every micro-batch"
        self._pool.free.extend(self._stack[len(self._nodes) :])
        return dict(zip(self._nodes, self._stack, strict=False))

    def release(self) -> None:
        """Return all buffers to the pool."""
        self._pool.free.extend(self._stack)
