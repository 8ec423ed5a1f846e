"""Frozen weights in device memory, which a save downloads only if the storage lacks their files.

The writer thread knows what is stored, but only the training thread may call MindSpore, so one asks the other. The
weights never change, so the answer may come steps later. See docs/decisions/fault-tolerance.md.

The first checkpoint of a large model can therefore take several steps. `on_gradients`, or an optimizer or schedule with
a class of the program, could modify frozen weights. In such jobs, only weights in half storage count as unchanged.
"""

import threading
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import accumulate

from workers.common.storage.checkpoints.index import TensorSpec
from workers.common.storage.checkpoints.shards import MIN_FROZEN_BYTES
from workers.common.storage.checkpoints.staging import LazySnapshot, StagedTensors
from workers.common.storage.checkpoints.tensors import Array, DeviceTensor, Readable

MAX_FETCHED_BYTES = 2 << 30
"""The host memory for these weights, unless a single one is larger."""


def select_on_demand(tensors: Mapping[str, Readable]) -> dict[str, DeviceTensor]:
    """Return the constant tensors in device memory that are large enough for a file of their own."""
    on_device = {name: tensor for name, tensor in tensors.items() if isinstance(tensor, DeviceTensor)}
    return {name: each for name, each in on_device.items() if each.read_checksum and each.nbytes >= MIN_FROZEN_BYTES}


class OnDemandSnapshot:
    """StagedTensors of a snapshot, and of the `weights` that are fetched. The training thread creates it."""

    def __init__(self, snapshot: StagedTensors, weights: Mapping[str, DeviceTensor]) -> None:
        self._snapshot = snapshot
        self._weights = dict(weights)
        self._fetched: dict[str, LazySnapshot] = {}
        self._requested: list[str] = []
        self._is_served = threading.Event()
        self.specs = dict(snapshot.specs)
        self.described = {
            name: (TensorSpec(tensor.dtype.name, tensor.shape), tensor.read_checksum())
            for name, tensor in weights.items()
            if tensor.read_checksum
        }
        """The spec and the checksum of each weight."""
        self.has_asked = threading.Event()
        """Set once the writer thread has requested its first weights, or needs none."""

    @property
    def is_waiting(self) -> bool:
        """Whether the writer thread waits for `serve`."""
        return bool(self._requested)

    def fetch(self, names: Collection[str]) -> Iterator[list[str]]:
        """On the writer thread, yield the names of each batch of weights once `serve` has downloaded it."""
        missing = sorted(names)
        while missing:
            sizes = accumulate(self._weights[name].nbytes for name in missing)
            count = max(1, sum(size <= MAX_FETCHED_BYTES for size in sizes))
            batch = missing[:count]
            del missing[:count]
            self._is_served.clear()
            self._requested = batch
            self.has_asked.set()
            self._is_served.wait()
            yield batch
        self.has_asked.set()

    def serve(self) -> None:
        """On the training thread, download the requested weights."""
        names = self._requested
        if not names:
            return
        fetched = LazySnapshot({name: self._weights[name] for name in names}, (), must_stay_whole=True)
        self._fetched |= dict.fromkeys(names, fetched)
        self.specs |= fetched.specs
        self._requested = []
        self._is_served.set()

    def release(self, names: Iterable[str]) -> None:
        """Free fetched weights."""
        for name in names:
            del self._fetched[name]
            del self.specs[name]

    def read_chunks(self, name: str) -> Iterator[Array]:
        """See StagedTensors.read_chunks."""
        return self._fetched.get(name, self._snapshot).read_chunks(name)

    def mark_written(self, name: str) -> None:
        """See StagedTensors.mark_written."""
        self._fetched.get(name, self._snapshot).mark_written(name)

    def rewind(self) -> bool:
        """See StagedTensors.rewind."""
        self.release([*self._fetched])
        return self._snapshot.rewind()

    def close(self) -> None:
        """See StagedTensors.close."""
        self._snapshot.close()
        self._weights = {}
        self._fetched = {}
        self.has_asked.set()
