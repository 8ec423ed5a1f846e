"""Asynchronous checkpointing without a full copy: tensors are written directly from training memory.

Before the trainer modifies the state, it waits until the unwritten remainder fits a bounded staging buffer, and copies
it there. With an object store or a slow folder, it spills the excess to local disk instead of waiting.
See docs/decisions/fault-tolerance.md.

The trainer does wait if TMPDIR is a tmpfs, or lacks space for twice the shard. After a write fails once the state has
changed, the ranks start another save, and wait until the shard is durable.
"""

import contextlib
import logging
import os
import tempfile
import threading
from collections.abc import Container, Iterator, Mapping
from typing import IO, Protocol

import numpy as np

from workers.common.storage.checkpoints.index import TensorSpec
from workers.common.storage.checkpoints.tensors import Array, DeviceTensor, Readable
from workers.common.storage.interface import CHUNK_BYTES

STAGING_BYTES = 64 << 20
"""The most that `LazySnapshot.try_detach` copies."""
log = logging.getLogger(__name__)


class StagedTensors(Protocol):
    """The tensors that a writer thread saves."""

    @property
    def specs(self) -> Mapping[str, TensorSpec]:
        """The dtype and shape of each tensor."""
        ...

    def read_chunks(self, name: str) -> Iterator[Array]:
        """Yield a tensor's values. Each chunk is valid until the next is requested."""
        ...

    def mark_written(self, name: str) -> None:
        """Record that only a retry would read a tensor again."""
        ...

    def rewind(self) -> bool:
        """Prepare a retry. Return False if that is impossible, because tensors were dropped."""
        ...

    def close(self) -> None:
        """Record that the writer needs no tensor any more."""
        ...


class LazySnapshot:
    """StagedTensors in live memory, shared by the trainer and the writer thread.

    Arrays in `stable` do not change before `try_detach` succeeds; all other tensors are copied immediately. With
    `must_stay_whole`, the snapshot drops no tensor before it is closed, so a failed write can always be retried.
    """

    def __init__(self, arrays: Mapping[str, Readable], stable: Container[str], *, must_stay_whole: bool) -> None:
        self.specs = {name: TensorSpec(array.dtype.name, array.shape) for name, array in arrays.items()}
        on_host = {name: array for name, array in arrays.items() if not isinstance(array, DeviceTensor)}
        self._flat = {name: x.ravel() for name, x in on_host.items() if name in stable and x.flags.c_contiguous}
        self._live = set(self._flat)
        self._flat |= {name: array.flatten() for name, array in arrays.items() if name not in self._live}
        self._written: set[str] = set()
        self._must_stay_whole = must_stay_whole
        self._lock = threading.Lock()
        self._chunk: Array = np.empty(CHUNK_BYTES, np.uint8)
        self._spilled: dict[str, int] = {}
        """The offsets of the tensors that are in the spill file."""
        self._file: IO[bytes] | None = None
        self._file_lock = threading.Lock()
        self._can_spill = True

    def read_chunks(self, name: str) -> Iterator[Array]:
        """Yield a tensor in chunks, from memory or from the spill file. All chunks share one buffer."""
        size = self.specs[name].nbytes
        for begin in range(0, size, CHUNK_BYTES):
            chunk = self._chunk[: size - begin]
            # Storage gets a copy, so that a blocked write holds neither the lock nor live memory.
            with self._lock:
                if self._file is None or name not in self._spilled:
                    chunk[:] = self._flat[name].view(np.uint8)[begin : begin + CHUNK_BYTES]
                elif os.preadv(self._file.fileno(), [chunk.data], self._spilled[name] + begin) != chunk.size:
                    raise OSError(f"the temporary copy of {name} is truncated")
                dtype = self._flat[name].dtype
            yield chunk.view(dtype)

    def mark_written(self, name: str) -> None:
        """See StagedTensors.mark_written."""
        with self._lock:
            self._written.add(name)

    def rewind(self) -> bool:
        """Mark all tensors as unwritten, and return whether all are still available."""
        with self._lock:
            self._written.clear()
            return len(self._flat) == len(self.specs)

    def try_detach(self) -> bool:
        """Stop referring to live memory, if the tensors that are still needed fit the staging buffer."""
        with self._lock:
            needed = self._find_needed()
            if not self._fits(needed):
                return False
            for name in self._live - needed:
                del self._flat[name]
            for name in needed:
                self._flat[name] = self._flat[name].copy()
            self._live = set()
            return True

    def spill_tensor(self) -> bool:
        """Move one needed tensor from live memory to a temporary file. Return False if the disk refuses it."""
        with self._file_lock:
            with self._lock:
                name = max(self._find_needed(), default=None)  # the writer starts at the other end
            if name is None or not self._can_spill:
                return self._can_spill
            try:
                self._file = self._file or tempfile.TemporaryFile()  # noqa: SIM115 - `close` closes it
                offset = self._file.tell()
                self._file.write(self._flat[name].view(np.uint8).data)
                self._file.flush()
            except OSError as error:
                log.warning("Muster: cannot write a temporary file (%s); training waits for the checkpoint", error)
                self._can_spill = False
                return False
            with self._lock:
                self._spilled[name] = offset
                self._flat[name] = np.empty(0, self._flat[name].dtype)
                self._live.remove(name)
        return True

    def close(self) -> None:
        """Release all memory, and the spill file."""
        with self._file_lock, self._lock:
            self._flat = {}
            self._live = set()
            self._chunk = np.empty(0, np.uint8)
            if self._file is not None:
                with contextlib.suppress(OSError):  # closing repeats a failed flush
                    self._file.close()

    def _find_needed(self) -> set[str]:
        """Return the tensors in live memory that must be preserved before it is modified."""
        if self._must_stay_whole or self._fits(self._live):
            return self._live
        return self._live - self._written

    def _fits(self, names: set[str]) -> bool:
        return sum(self._flat[name].nbytes for name in names) <= STAGING_BYTES
