"""Gradients in an NPU's memory, from their accumulation to the optimizer update.

The device computes the mean, the norm and the digests, whether the sums have stayed there or have passed through the
host's all-reduce. So the results do not depend on the transport. See docs/decisions/communication.md.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cache
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Tensor, mint

from workers.compute.device.arithmetic import FLOAT32, adds_like_host, rounds_like_host
from workers.compute.device.arrays import DeviceArray, Value, concatenate, download_all, to_host, to_numpy_type, upload
from workers.compute.device.downloads import CopyStream
from workers.compute.device.runtime import is_graph_mode
from workers.compute.device.statistics import Digests, has_device_statistics, measure_gradients
from workers.compute.engine.accumulation import Bucket, DeviceAccumulator, Pool, assign_buckets
from workers.compute.transport.all_reduce import BucketSums, DeviceAllReduce, add_in_place
from workers.numerics.flat_buffer import FlatLayout, Floats, Kind, Slot
from workers.numerics.reduction import Subtree
from workers.numerics.state import Array


@cache
def find_sum_type(kind: Kind) -> np.dtype[Any] | None:
    """Return the type in which the device keeps the sums of gradients, or None if they belong on the host."""
    if not has_device_statistics():
        return None
    if kind != "rounded":
        return FLOAT32
    bfloat16 = to_numpy_type(ms.bfloat16)
    return bfloat16 if rounds_like_host() and adds_like_host(bfloat16) else None


class DeviceGradients(Mapping[str, Array]):
    """A rank's gradients, in buckets of one vector each. Indexing downloads a weight's reduced gradient.

    Unless it `is_loaded`, the reduced gradients are those in the host's flat buffer `reduced`. `totals` has the slot of
    each weight's total, and `shares` lists the weights that each rank of the optimizer sharding group updates.
    """

    def __init__(  # noqa: PLR0913
        self,
        layout: FlatLayout,
        reduced: Floats,
        dtype: np.dtype[Any],
        totals: Mapping[str, Slot],
        tied: Collection[str],
        shares: Sequence[Sequence[str]],
        updated: Sequence[str],
    ) -> None:
        self._reduced = reduced
        self.dtype = dtype
        self._totals = totals
        self._updated = updated
        owners = {totals[name].name: place for place, names in enumerate(shares) for name in names if name in totals}
        self.buckets = group_slots(layout.gradients, owners, tied)
        self.sizes = [sum(slot.end - slot.begin for slot in slots) for slots in self.buckets]
        self.owners = [None if slots[0].name in tied else owners.get(slots[0].name) for slots in self.buckets]
        """The place in `shares` of the rank that needs each bucket. None: all do, for the sums across stages."""
        self.places = {slot.name: index for index, slots in enumerate(self.buckets) for slot in slots}
        self.sums: list[BucketSums] = [{} for _ in self.buckets]
        """The sums of this rank's subtrees, if they stay on the device."""
        self.all_reduce: DeviceAllReduce | None = None
        """Kept here, so that `clear` frees the memory of an interrupted one."""
        self._vectors: dict[int, DeviceArray] = {}
        self._values: dict[str, DeviceArray] = {}
        self.is_loaded = False
        self._is_on_host = True
        self.has_used_host = False
        """Whether gradients have been in the host's buffers since these were last freed."""

    def __getitem__(self, name: str) -> Array:
        return self._totals[name].view(self._reduced) if self._is_on_host else to_host(self._values[name])

    def __iter__(self) -> Iterator[str]:
        return (name for name in self._totals if self._is_on_host or name in self._values)

    def __len__(self) -> int:
        return len(self._totals if self._is_on_host else self._values)

    def clear(self) -> None:
        """Free all device memory."""
        for sums in self.sums:
            sums.clear()
        self.all_reduce = None
        self._vectors = {}
        self._values = {}
        self.is_loaded = False
        self._is_on_host = True

    def load(self, vectors: dict[int, DeviceArray], weight: float = 1.0) -> None:
        """Make the float32 totals of buckets, divided by the loss weight, the reduced gradients."""
        self.clear()
        self._vectors = vectors
        self.is_loaded = True
        self._is_on_host = False
        with np.errstate(divide="ignore", over="ignore"):  # a 910B's division may round differently from the host's
            self._multiply(np.float32(1) / np.float32(weight))
        views: dict[str, DeviceArray] = {}
        for index, vector in vectors.items():
            views |= split_bucket(self.buckets[index], vector)
        self._values = {name: views[slot.name] for name, slot in self._totals.items() if slot.name in views}

    def upload(self, weight: float = 1.0, *, needs_all: bool = False) -> None:
        """Load the gradients from the host's buffer: those of the weights that this rank updates, or all."""
        names = self._totals if needs_all else self._updated
        vectors = {}
        for index in sorted({self.places[self._totals[name].name] for name in names}):
            parts = [slot.cut(self._reduced) for slot in self.buckets[index]]
            vectors[index] = upload(np.concatenate(parts) if len(parts) > 1 else parts[0])
        self.has_used_host = True
        self.load(vectors, weight)
        self._is_on_host = weight == 1

    def unload(self) -> None:
        """Move the reduced gradients to the host's buffer."""
        download_all((value.tensor, self._totals[name].view(self._reduced)) for name, value in self._values.items())
        self.has_used_host = True
        self.clear()

    def measure(self) -> tuple[dict[str, float], dict[str, int]]:
        """Return the sum of squares and the digest of each gradient that this rank applies."""
        if not self.is_loaded:
            self.upload()
        return measure_gradients({name: self._values[name] for name in self._updated})

    def take(self, factor: np.float32) -> list[Tensor]:
        """Return the optimizer's inputs times a factor, and give their memory to the caller."""
        if not self.is_loaded:
            self.upload()
        self._multiply(factor)
        tensors = [self._values[name].tensor for name in self._updated]
        self.clear()
        return tensors

    def _multiply(self, factor: np.float32) -> None:
        if factor != 1:
            for vector in self._vectors.values():
                vector.tensor.mul_(float(factor))


def group_slots(slots: Sequence[Slot], owners: Mapping[str, int], tied: Collection[str]) -> list[list[Slot]]:
    """Return the slots of each bucket, in the layout's order. A bucket has one owner, and a tied slot is alone."""
    groups = defaultdict[object, list[Slot]](list)
    for slot in slots:
        groups[slot.name if slot.name in tied else owners.get(slot.name)].append(slot)
    buckets = (bucket for group in groups.values() for bucket in assign_buckets(group).values())
    by_offset = {(bucket.slots[0].begin, bucket.slots[0].name): bucket.slots for bucket in buckets}
    return [by_offset[key] for key in sorted(by_offset)]


def split_bucket(slots: Sequence[Slot], vector: DeviceArray) -> dict[str, DeviceArray]:
    """Return the view of each slot in a bucket's vector."""
    parts = mint.split(vector.tensor, [slot.end - slot.begin for slot in slots]) if len(slots) > 1 else [vector.tensor]
    return {slot.name: DeviceArray(part.reshape(slot.shape)) for slot, part in zip(slots, parts, strict=True)}


class _Pushed(DeviceArray):
    """A micro-batch's gradient, whose memory the caller may share with other gradients."""

    __slots__ = ()


class ResidentAccumulator(DeviceAccumulator):
    """Accumulates in place, and hashes the sums on the device. After `keep_on_device`, it downloads only buffers."""

    def __init__(
        self,
        pool: Pool,
        nodes: Sequence[Subtree],
        kinds: Collection[Kind],
        stream: CopyStream,
        gradients: DeviceGradients,
        group_size: int,
    ) -> None:
        super().__init__(pool, nodes, kinds, stream, group_size)
        gradients.clear()
        self._gradients = gradients
        self._assign(gradients.buckets)
        self._hasher = Digests()
        self._is_kept = False
        self.completed: list[int] = []
        """The buckets whose sums are final, in that order."""

    def keep_on_device(self) -> None:
        """Put the sums into `DeviceGradients.sums`, instead of downloading them."""
        self._is_kept = True

    def divert(self, names: Collection[str], consume: Callable[[int, str, Array], None]) -> None:
        """Pass each micro-batch of these slots to `consume`, and take them out of their buckets."""
        super().divert(names, consume)
        self._assign([[slot for slot in slots if slot.name not in names] for slots in self._gradients.buckets])

    def push(self, micro_batch: int, name: str, value: Value) -> None:
        """Accumulate a gradient on the device, or download a diverted one for its consumer."""
        if name not in self._diverted:
            super().push(micro_batch, name, value)
            return
        assert isinstance(value, DeviceArray)
        if name in self.digested:
            self._hasher.add(f"{name} {micro_batch}", value.astype(np.float32, copy=False))
        self._diverted[name](micro_batch, name, to_host(value))

    def advance(self) -> None:
        """Start the work that complete sums allow, including the next rounds of the all-reduce."""
        super().advance()
        all_reduce = self._gradients.all_reduce
        # The host waits for all streams after a graph, and must not wait for a peer in that way.
        if all_reduce is not None and all_reduce.can_advance and not is_graph_mode():
            self._hasher.launch()  # the all-reduce overwrites the sums
            all_reduce.advance()

    def finish(self) -> dict[Subtree, Floats]:
        """Return the sums of the subtrees, and collect the digests that the device has computed."""
        sums = super().finish()
        for label, digest in self._hasher.finish().items():
            self.digests[label.rpartition(" ")[0]] ^= digest
        return sums

    def release(self) -> None:
        """Drop the step's buffers, pending digests and device gradients."""
        super().release()
        self._hasher = Digests()
        self._gradients.clear()

    def _assign(self, buckets: Sequence[list[Slot]]) -> None:
        for bucket in map(Bucket, buckets):
            self._buckets |= {slot.name: bucket for slot in bucket.slots}

    def _convert(self, slot: Slot, value: DeviceArray) -> DeviceArray:
        """Keep a gradient in 16 bits until it is added."""
        is_whole_gradient = slot.name in self._gradients.places and value.shape == slot.shape
        return value if is_whole_gradient else super()._convert(slot, value)

    def _add(self, bucket: Bucket, values: Sequence[DeviceArray], merges: int) -> DeviceArray:
        if bucket.slots[0].name not in self._gradients.places:
            return super()._add(bucket, values, merges)
        dtype = self._gradients.dtype
        total = _join(values, dtype)
        for _ in range(merges):
            total = _add_sums(bucket.partial_sums.pop(), total, dtype)
        return total

    def _complete(self, bucket: Bucket, node: Subtree, total: DeviceArray) -> None:
        gradients = self._gradients
        index = gradients.places.get(bucket.slots[0].name)
        if index is None:
            super()._complete(bucket, node, total)
            return
        total = total.astype(gradients.dtype, copy=self._is_kept and isinstance(total, _Pushed))
        self._hash_subtree(bucket, node, total)
        if not self._is_kept:
            gradients.has_used_host = True
            vector = total.astype(np.float32, copy=False).tensor
            shape = bucket.slots[0].shape if len(bucket.slots) == 1 else (-1,)
            super()._complete(bucket, node, DeviceArray(vector.reshape(shape)))
            return
        gradients.sums[index][node] = total
        self._depths |= {slot.name: len(gradients.sums[index]) for slot in bucket.slots}
        if node == self._nodes[-1]:
            self.completed.append(index)

    def _hash_subtree(self, bucket: Bucket, node: Subtree, total: DeviceArray) -> None:
        if self.digested:
            for name, value in split_bucket(bucket.slots, total).items():
                if name in self.digested:
                    self._hasher.add(f"{name} {node[0]}", value)

    def _hash_download(self, name: str, node: Subtree) -> None:
        """Do nothing: the device has hashed the sum."""


def _join(values: Sequence[DeviceArray], dtype: np.dtype[Any]) -> DeviceArray:
    """Return a bucket's gradients as one vector, in `dtype` or in a type that it holds exactly."""
    first = values[0].dtype
    is_exact = first == dtype or first.itemsize < dtype.itemsize
    if not is_exact or any(value.dtype != first for value in values):
        values = [value.astype(dtype, copy=False) for value in values]
    if len(values) > 1:
        return concatenate(values)
    vector = values[0].tensor.reshape(-1)
    return _Pushed(vector) if is_exact else DeviceArray(vector)


def _add_sums(left: DeviceArray, right: DeviceArray, dtype: np.dtype[Any]) -> DeviceArray:
    """Return the sum in `dtype`, in the memory of an operand if that is the accumulator's own."""
    for total, value in (left, right), (right, left):
        if total.dtype == dtype and not isinstance(total, _Pushed):
            return add_in_place(total, value)
    return left + right if left.dtype == dtype else add_in_place(left.astype(dtype), right)
