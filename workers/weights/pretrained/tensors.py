"""Reading of whole or sliced tensors from pretrained weight files, through a bounded buffer.

Files are read instead of mapped, because mapped pages count toward a rank's resident memory.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from io import FileIO
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason

BUFFER_BYTES = 1 << 20
STORAGE_TYPES: dict[str, np.dtype[Any]] = {
    "bool": np.dtype(bool),
    "bfloat16": np.dtype("uint16"),
    **{f"float{bits}": np.dtype(f"float{bits}") for bits in (16, 32, 64)},
    **{f"{kind}{bits}": np.dtype(f"{kind}{bits}") for kind in ("int", "uint") for bits in (8, 16, 32, 64)},
}
"""The NumPy type in which each supported dtype is read."""
Read = Callable[[int, memoryview], None]
"""Fills a buffer with the bytes of a tensor from a position."""


@dataclass(frozen=True, slots=True)
class FileTensor:
    """The location of a row-major tensor in a file."""

    path: Path
    dtype: str
    shape: tuple[int, ...]
    extents: tuple[tuple[int, int], ...]
    """File offsets and lengths in bytes. A .ckpt file splits a large tensor into several records."""

    @property
    def nbytes(self) -> int:
        """The size of the values."""
        return sum(length for _, length in self.extents)

    def read_chunks(self) -> Iterator[memoryview]:
        """Yield the stored bytes. Each chunk is valid until the next is requested."""
        size = self.nbytes
        buffer = memoryview(bytearray(BUFFER_BYTES))
        with self._open() as read:
            for position in range(0, size, BUFFER_BYTES):
                chunk = buffer[: size - position]
                read(position, chunk)
                yield chunk

    def read_into(self, out: NDArray[Any], axis: int = 0, offset: int = 0) -> None:
        """Fill a contiguous array with the slice that starts at `offset` along `axis`, converting the dtype."""
        assert out.flags.c_contiguous, "reshaping would copy the array"
        if not out.size:
            return
        stride = prod(self.shape[axis:])
        start = offset * prod(self.shape[axis + 1 :])
        rows = out.reshape(prod(self.shape[:axis]), -1)
        kind = STORAGE_TYPES[self.dtype]
        width = min(rows.shape[1], BUFFER_BYTES // kind.itemsize)
        height = min(len(rows), BUFFER_BYTES // kind.itemsize // width)
        buffer = np.empty((height, width), kind)
        with self._open() as read:
            for top in range(0, len(rows), height):
                for left in range(0, rows.shape[1], width):
                    target = rows[top : top + height, left : left + width]
                    tile = buffer[: target.shape[0], : target.shape[1]]
                    for index, row in enumerate(tile, top):
                        read((index * stride + start + left) * kind.itemsize, row.data.cast("B"))
                    self._convert(tile, target)

    @contextmanager
    def _open(self) -> Iterator[Read]:
        with FileIO(self.path) as file:
            yield partial(self._read_range, file)

    def _convert(self, tile: NDArray[Any], target: NDArray[Any]) -> None:
        if self.dtype != "bfloat16":
            target[...] = tile
        elif target.dtype.name == self.dtype:
            target.view(np.uint16)[...] = tile
        elif target.dtype == np.float32:
            np.left_shift(tile, 16, out=target.view(np.uint32), dtype=np.uint32)
        else:
            target[...] = np.left_shift(tile, 16, dtype=np.uint32).view(np.float32)

    def _read_range(self, file: FileIO, position: int, target: memoryview) -> None:
        for begin, length in self.extents:
            while target and position < length:
                file.seek(begin + position)
                count = file.readinto(target[: length - position])
                if not count:
                    raise make_truncation_error(self.path, begin + length)
                position += count
                target = target[count:]
            position -= length


def make_truncation_error(path: Path, expected: int) -> ProgramError:
    """Return the error for a file that ends before byte `expected`."""
    return ProgramError(Reason.of("weights_truncated", path=path, size=path.stat().st_size, expected=expected))
