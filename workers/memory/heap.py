"""Estimate of the memory that micro-batches of several sizes add on the CPU kernels.

The kernels take large activations from MindSpore's pool, and small ones from the heap. The pool keeps the pages of the
largest micro-batch, so a smaller one whose activations move to the heap needs memory in addition to them.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from workers.numerics.placement import BlockCall, Trace


class SavedActivations:
    """The tensors that one call of the startup trace saves for its backward pass.

    A tensor's `share` is the fraction of the traced tokens up to which it is on the heap.
    """

    def __init__(self) -> None:
        self._tensors: dict[object, tuple[int, float]] = {}
        """The bytes and the share of each, by its address."""
        self._min_share = 0.0

    def clear(self) -> None:
        """Begin a call."""
        self._tensors.clear()

    def note(self, address: int, size: int, share: float) -> None:
        """Count a tensor of `size` bytes, once however many operators save it."""
        self._tensors[address] = size, max(share, self._min_share)

    @contextmanager
    def fusing(self, input_size: int, share: float) -> Iterator[None]:
        """Enclose a function that, up to this share, has all its tensors and a copy of its input on the heap."""
        self._min_share = share
        try:
            yield
        finally:
            self._min_share = 0.0
        if self._tensors and share < 1:  # a layer without gradients saves nothing
            self._tensors[object()] = input_size, share

    def estimate_growth(self) -> int:
        """Return the most bytes by which a smaller micro-batch has more on the heap than the traced one."""

        def count_bytes(fraction: float) -> float:
            return fraction * sum(size for size, share in self._tensors.values() if share >= fraction)

        fractions = {1.0, *(share for _, share in self._tensors.values() if share < 1)}
        return round(max(map(count_bytes, fractions)) - count_bytes(1.0))


SAVED_ACTIVATIONS = SavedActivations()


def add_heap_growth(trace: Trace) -> Trace:
    """Return the trace of a job whose micro-batches differ in size: the growth counts as saved activations."""
    return replace(trace, calls=tuple(map(_add_growth, trace.calls)))


def _add_growth(call: BlockCall) -> BlockCall:
    cost = call.cost
    growth = cost.heap_growth_bytes
    partitioned = cost.partitioned_bytes + growth * cost.partitioned_bytes // max(1, cost.saved_bytes)
    cost = replace(cost, saved_bytes=cost.saved_bytes + growth, peak_bytes=cost.peak_bytes + growth)
    return replace(call, cost=replace(cost, partitioned_bytes=partitioned))
