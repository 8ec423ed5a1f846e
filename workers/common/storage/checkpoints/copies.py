"""Local copies of a rank's tensors, which let a checkpoint be uploaded long after its step.

Small states are copied in memory, and large ones into unnamed files in TMPDIR. See docs/decisions/fault-tolerance.md.
"""

import logging
import os
import shutil
import tempfile
import weakref
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from workers.common.storage.checkpoints import staging
from workers.common.storage.checkpoints.index import TensorSpec
from workers.common.storage.checkpoints.on_demand import select_on_demand
from workers.common.storage.checkpoints.tensors import Array, DeviceTensor, Readable, compute_checksum, read_array
from workers.common.storage.interface import CHUNK_BYTES

MAX_COPIES = 512
"""Each copy on disk holds a file descriptor."""
MAX_RESERVED_BYTES = 10 << 30
"""Copies leave a tenth of the disk free, or this much if that is less."""
log = logging.getLogger(__name__)


class _TemporaryFile:
    """An unnamed file, which is deleted with the last reference to it."""

    def __init__(self) -> None:
        self.descriptor, path = tempfile.mkstemp()
        weakref.finalize(self, os.close, self.descriptor)
        Path(path).unlink()


@dataclass(frozen=True, slots=True)
class _Extent:
    """A tensor in a temporary file."""

    file: _TemporaryFile
    offset: int
    dtype: np.dtype[np.generic]


@dataclass(frozen=True, slots=True)
class LocalCopy:
    """Immutable StagedTensors, which can be written any number of times."""

    specs: Mapping[str, TensorSpec]
    tensors: Mapping[str, Array | _Extent]
    memory_bytes: int = 0
    on_demand: Mapping[str, DeviceTensor] = field(default_factory=dict)
    """Constant weights in device memory, which need no copy. They are not in `specs`."""

    def select(self, names: Iterable[str]) -> "LocalCopy":
        """Return a view of some tensors."""
        return LocalCopy({name: self.specs[name] for name in names}, self.tensors)

    def read_chunks(self, name: str) -> Iterator[Array]:
        """Yield a tensor in chunks, from its copy in memory or in a temporary file."""
        tensor = self.tensors[name]
        size = self.specs[name].nbytes
        for begin in range(0, size, CHUNK_BYTES):
            end = min(begin + CHUNK_BYTES, size)
            if isinstance(tensor, _Extent):
                chunk = np.empty(end - begin, np.uint8)
                if os.preadv(tensor.file.descriptor, [chunk.data], tensor.offset + begin) != chunk.size:
                    raise OSError(f"the temporary copy of {name} is truncated")
            else:
                chunk = tensor.view(np.uint8)[begin:end]
            yield chunk.view(tensor.dtype)

    def mark_written(self, name: str) -> None:
        """Keep the tensor, because the save is repeated if another writer is lost."""

    def rewind(self) -> bool:
        """Return True: the copy keeps all tensors, so a write can always start again."""
        return True

    def close(self) -> None:
        """Keep the tensors until the checkpoint is published."""


class Copier:
    """Copies a rank's tensors within its memory and disk limits. Copies on disk share their frozen weights."""

    def __init__(self) -> None:
        self._frozen: dict[str, tuple[str, _Extent]] = {}
        """The checksum and the location of each frozen weight."""

    def copy(
        self, tensors: Mapping[str, Readable], frozen: Container[str], held: Collection[LocalCopy]
    ) -> LocalCopy | None:
        """Return a copy, or None if there is no space for one besides the `held` ones."""
        if len(held) >= MAX_COPIES:
            return None
        on_demand = select_on_demand(tensors)
        arrays = {name: tensor for name, tensor in tensors.items() if name not in on_demand}
        specs = {name: TensorSpec(array.dtype.name, array.shape) for name, array in arrays.items()}
        size = sum(array.nbytes for array in arrays.values())
        if size + sum(each.memory_bytes for each in held) <= staging.STAGING_BYTES:
            return LocalCopy(specs, {name: array.flatten() for name, array in arrays.items()}, size, on_demand)
        try:
            extents = self._write_frozen({name: array for name, array in arrays.items() if name in frozen})
            extents |= _write_file({name: array for name, array in arrays.items() if name not in frozen})
        except OSError as error:
            log.warning("Muster: cannot write a temporary file (%s); training waits for the checkpoint", error)
            return None
        return LocalCopy(specs, extents, 0, on_demand)

    def _write_frozen(self, arrays: Mapping[str, Readable]) -> dict[str, _Extent]:
        """Write the frozen weights that are new, or that user code has changed."""
        checksums = {name: compute_checksum(read_array(array)) for name, array in arrays.items()}
        known = {name: extent for name, (checksum, extent) in self._frozen.items() if checksums.get(name) == checksum}
        extents = known | _write_file({name: array for name, array in arrays.items() if name not in known})
        self._frozen = {name: (checksums[name], extent) for name, extent in extents.items()}
        return extents


def _has_space(size: int) -> bool:
    disk = shutil.disk_usage(tempfile.gettempdir())
    return disk.free - size >= min(disk.total // 10, MAX_RESERVED_BYTES)


def can_spill(size: int) -> bool:
    """Return whether TMPDIR takes a shard without using memory, and with space for a storage on the same disk."""
    try:
        device = os.stat(tempfile.gettempdir()).st_dev
        mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
        own = [line for line in mounts if line.split()[2] == f"{os.major(device)}:{os.minor(device)}"]
        return not any(" - tmpfs " in line for line in own) and _has_space(2 * size)
    except OSError as error:
        log.warning("Muster: cannot use the temporary folder (%s); training waits for the checkpoint", error)
        return False


def _write_file(arrays: Mapping[str, Readable]) -> dict[str, _Extent]:
    """Write tensors into one unnamed file. Raises OSError, also if too little space would remain."""
    if not arrays:
        return {}
    size = sum(array.nbytes for array in arrays.values())
    if not _has_space(size):
        raise OSError(f"{tempfile.gettempdir()} has too little free space for {size} bytes")
    file = _TemporaryFile()
    extents = {}
    with open(file.descriptor, "wb", closefd=False) as stream:
        for name, array in arrays.items():
            extents[name] = _Extent(file, stream.tell(), array.dtype)
            stream.write(read_array(array).ravel().view(np.uint8).data)
    return extents
