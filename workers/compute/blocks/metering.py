"""Measurement of a block's time and activation memory during the startup trace.

The fraction spent in `ctx.Sum` partitions is recorded separately, because tensor parallelism divides it among ranks.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from workers.compute.device.arrays import LINK
from workers.compute.internals.memory_pool import PEAK, RESET_PEAK, USED, read_pool
from workers.compute.operators.tiles import TILE_SAMPLER
from workers.memory.heap import SAVED_ACTIVATIONS
from workers.numerics.placement import CallCost


class CallMeter:
    """Measures one call. Create it before the forward pass."""

    def __init__(self) -> None:
        read_pool(RESET_PEAK)
        SAVED_ACTIVATIONS.clear()
        self.used_before = read_pool(USED)
        self._began = TILE_SAMPLER.read_clock()
        self._forward_seconds = 0.0
        self._partitioned_seconds = 0.0
        self._saved_bytes = 0
        self._heap_growth_bytes = 0
        self._partitioned_bytes = 0
        self._sum_bytes = 0
        self._sums = 0
        self._gathered_bytes = 0
        self._peak_bytes = 0
        self._baseline = self.used_before
        """The pool's usage at which the call counts as having no memory."""

    @contextmanager
    def ignoring(self) -> Iterator[None]:
        """Measure as if the enclosed work did not happen: what it frees still counts, and what it allocates never."""
        self._peak_bytes = self._read_peak()
        used = read_pool(USED)
        with TILE_SAMPLER.pausing():
            yield
        self._baseline += read_pool(USED) - used
        read_pool(RESET_PEAK)

    @contextmanager
    def measure_partition(self) -> Iterator[None]:
        """Attribute the enclosed work to a tensor-parallel partition."""
        used = read_pool(USED)
        began = TILE_SAMPLER.read_clock()
        yield
        self._partitioned_bytes += max(0, read_pool(USED) - used)
        self._partitioned_seconds += TILE_SAMPLER.read_clock() - began

    def count_sum(self, output_bytes: int) -> None:
        """Count the result of a `ctx.Sum`, which NumPy allocates outside the pool in the in-place mode."""
        self._sums += 1
        if not LINK.is_copying:
            self._sum_bytes += output_bytes

    def count_split_sum(self, input_bytes: int) -> None:
        """Count a `ctx.Sum` of a split layer. Its input is all that the ranks do not divide."""
        self._sums += 1
        self._gathered_bytes += input_bytes

    def end_forward(self, output_bytes: int) -> None:
        """Record what the forward pass keeps. Without pool statistics, only its outputs are known."""
        self._forward_seconds = TILE_SAMPLER.read_clock() - self._began
        self._saved_bytes = max(output_bytes, read_pool(USED) - self._baseline + self._sum_bytes)
        self._heap_growth_bytes = SAVED_ACTIVATIONS.estimate_growth()

    def end_backward(self) -> CallCost:
        """Return the measurements."""
        divided = self._saved_bytes - self._gathered_bytes if self._gathered_bytes else 0
        return CallCost(
            saved_bytes=self._saved_bytes,
            peak_bytes=max(self._saved_bytes, self._read_peak() + self._sum_bytes),
            partitioned_bytes=min(max(self._partitioned_bytes, divided), self._saved_bytes),
            forward_seconds=self._forward_seconds,
            partitioned_share=self._partitioned_seconds / (self._forward_seconds or 1.0),
            sums=self._sums,
            is_split=bool(self._gathered_bytes),
            heap_growth_bytes=self._heap_growth_bytes,
        )

    def _read_peak(self) -> int:
        return max(self._peak_bytes, read_pool(PEAK) - self._baseline)
