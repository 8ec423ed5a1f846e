"""Memory-mapped ragged arrays: rows of different lengths, stored as concatenated values and int64 offsets.

The private memory of the writer and the reader does not depend on the number of rows.
"""

import mmap
from pathlib import Path
from typing import Any, Self

import numpy as np
from numpy.typing import ArrayLike, DTypeLike, NDArray

BUFFER_BYTES = 1 << 20


def map_array(path: Path, dtype: DTypeLike) -> NDArray[Any]:
    """Map a file of raw values as a read-only vector."""
    if path.stat().st_size == 0:  # an empty file cannot be mapped
        return np.empty(0, dtype)
    with path.open("rb") as file:
        return np.frombuffer(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ), dtype)


class RaggedWriter:
    """A context manager that appends rows to the files `<path>.values` and `<path>.offsets`."""

    def __init__(self, path: Path, dtype: DTypeLike) -> None:
        self._dtype = np.dtype(dtype)
        self._end = 0
        self._values = Path(f"{path}.values").open("wb", BUFFER_BYTES)  # noqa: SIM115 - closed by __exit__
        self._offsets = Path(f"{path}.offsets").open("wb", BUFFER_BYTES)  # noqa: SIM115
        self._offsets.write(bytes(8))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self._offsets:
            self._values.close()

    def append(self, row: ArrayLike) -> None:
        """Append one row. `bytes` are taken as raw values."""
        self._write_values(row)
        self._offsets.write(self._end.to_bytes(8, "little"))

    def extend(self, values: ArrayLike, lengths: ArrayLike) -> None:
        """Append several rows, given as their concatenated values and their lengths."""
        self._offsets.write((self._end + np.cumsum(lengths, dtype=np.int64)).astype("<i8").tobytes())
        self._write_values(values)

    def _write_values(self, values: ArrayLike) -> None:
        raw = values if isinstance(values, bytes) else np.asarray(values, self._dtype).tobytes()
        self._end += self._values.write(raw) // self._dtype.itemsize


class RaggedArray:
    """The rows that a RaggedWriter wrote. Row `i` is the read-only view `values[offsets[i] : offsets[i + 1]]`."""

    def __init__(self, path: Path, dtype: DTypeLike) -> None:
        self.values = map_array(Path(f"{path}.values"), dtype)
        self.offsets = map_array(Path(f"{path}.offsets"), "<i8")

    def __len__(self) -> int:
        return len(self.offsets) - 1

    def __getitem__(self, index: int) -> NDArray[Any]:
        row = range(len(self))[index]
        return self.values[self.offsets[row] : self.offsets[row + 1]]
