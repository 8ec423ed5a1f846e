"""Digests and norms of tensors in an NPU's memory, from which only a few words per tensor are downloaded.

A result depends only on its own tensor, although small tensors share their kernels as the zero-padded rows of a matrix:
digests use integer sums, which do not depend on their order, and norms add two values at a time. A large tensor is
first reduced to the sums or norms of its rows, by kernels that read it in place.

A digest hashes the sums of the rows and of the columns of a tensor's words. One changed word, or two that are swapped,
change at least one of these sums.

CANN does not promise that a digest's int32 sums wrap, so a self-test checks it; a rank that fails computes on the host.
The mean multiplies by a reciprocal, because a device's division may round differently.
"""

import hashlib
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache

import mindspore as ms
import numpy as np
from mindspore import Tensor, mint, ops

from workers.compute.device.arithmetic import FLOAT32, adds_like_host
from workers.compute.device.arrays import DeviceArray, Value, digest_arrays, read_tensors, upload
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.interface import get_target
from workers.numerics.digests import NON_FINITE, digest_array
from workers.numerics.state import Array

log = logging.getLogger(__name__)

MAX_BATCHED_WORDS = 1 << 20
"""A larger tensor has kernels of its own. Stored fingerprints depend on this, `ROW_WORDS` and `LANES`."""
ROW_WORDS = 512
LANES = 4
"""The words that the device returns for a digest."""
NORM_ROW_ELEMENTS = 4096
"""Few enough that a float32 sum in any order is accurate."""
BATCH_WORDS = 1 << 23
"""The size of a matrix of small tensors, which bounds the temporaries."""
MIXED_BATCH_WORDS = 1 << 18
"""Up to this size, padding a tensor to a wider row costs less than the launches for another matrix."""
UNDERFLOW = 2.0**-102
"""Below this mean square, the squares that float32 flushes to zero could matter."""
SCALE_UP = 2.0**90
SCALE_DOWN = 2.0**-84
"""The factors that bring the squares of a tiny or huge tensor into the range of float32."""

Pieces = Sequence[Tensor]
"""Vectors that stand for their concatenation."""


class _Batches:
    """Applies a row-wise reduction to many vectors, with few launches."""

    def __init__(self, reduce: Callable[[Tensor], Tensor]) -> None:
        self._reduce = reduce
        self._pending: dict[str, Pieces] = {}
        self._pending_words = 0
        self.names: list[str] = []
        self.results: list[Tensor] = []
        """Vectors of words, with the same number for each of `names`."""

    def add(self, name: str, pieces: Pieces) -> None:
        """Queue a vector."""
        self._pending[name] = pieces
        self._pending_words += _count_words(pieces)
        if self._pending_words >= 4 * BATCH_WORDS:
            self.launch()

    def launch(self) -> None:
        """Launch the kernels for all queued vectors."""
        sizes = {name: _count_words(pieces) for name, pieces in self._pending.items()}
        for width, names in _group_by_width(sizes):
            self.names += names
            self.results.append(self._reduce(_stack_rows([self._pending[name] for name in names], width)))
        self._pending.clear()
        self._pending_words = 0


class Digests:
    """Hashes tensors of any type as they become available, and downloads all digests at once."""

    def __init__(self) -> None:
        self._batches = _Batches(_hash_rows)

    def add(self, name: str, value: DeviceArray) -> None:
        """Queue a tensor, which must not change before `launch` or `finish`."""
        self._batches.add(name, _list_words(value))

    def launch(self) -> None:
        """Launch the kernels that read the queued tensors."""
        self._batches.launch()

    def finish(self) -> dict[str, int]:
        """Wait for the device, and return the digests. Each is seeded with its name."""
        [lanes] = _download(self._batches)
        return {name: digest_array(words, name) for name, words in lanes.items()}


def digest_values(values: Mapping[str, DeviceArray]) -> dict[str, int]:
    """Return the digest of each tensor."""
    digests = Digests()
    for name, value in values.items():
        digests.add(name, value)
    return digests.finish()


def digest_in_place(values: Sequence[Value]) -> bytes:
    """Return a hash of the values, for which an NPU downloads no large one. It is `digest_arrays` on other devices."""
    return digest_arrays([*map(condense, values)])


def condense(value: Value) -> Value:
    """Return what `digest_in_place` hashes of a value. That is small on an NPU, and has the same digest."""
    is_large = type(value) is DeviceArray and value.nbytes > 4 * MAX_BATCHED_WORDS
    if not (is_large and has_device_statistics()):
        return value
    assert isinstance(value, DeviceArray)
    return DeviceArray(_join(_list_words(value)))


def measure_gradients(values: Mapping[str, DeviceArray]) -> tuple[dict[str, float], dict[str, int]]:
    """Return each float32 tensor's sum of squares, and its digest or NON_FINITE, from one download.

    A sum is finite exactly if the tensor is.
    """
    hashed = _Batches(_hash_rows)
    for name, value in values.items():
        hashed.add(name, _list_words(value))
    lanes, sums = _download(hashed, _queue_squares(values))
    squares = {}
    digests = {}
    for name, value in values.items():
        is_zero = not (lanes[name].any() or sums[name].any())
        squares[name] = 0.0 if is_zero else _settle_squares(value, sums[name])
        # With its lowest bit set, the digest of a finite gradient never equals NON_FINITE.
        digests[name] = digest_array(lanes[name], name) >> 1 | 1 if math.isfinite(squares[name]) else NON_FINITE
    return squares, digests


@cache
def has_device_statistics() -> bool:
    """Return whether the device is an NPU that has passed the self-test for this module's kernels."""
    if get_target() != "Ascend" or not adds_like_host(FLOAT32):
        return False
    try:
        has_passed = _has_exact_integers() and _has_accurate_norms()
    except (AttributeError, RuntimeError, TypeError, ValueError) as error:
        raise_if_fault(error)
        log.warning("the device lacks an operator for gradient statistics, so the host computes them", exc_info=True)
        return False
    if not has_passed:
        log.warning("the device's gradient statistics differ from NumPy's, so the host computes them")
    return has_passed


def _has_exact_integers() -> bool:
    """Test views, and integer arithmetic modulo 2**32, which CANN's reference does not promise."""
    words = _draw_words(35 * 67 + 1)
    on_device = _slice(upload(words.view(np.float32)).tensor.view(ms.int32), 1, words.size).view(35, 67)
    matrix = words[1:].reshape(35, 67)
    found = [_sum_words(on_device, 0), _sum_words(on_device * on_device, 1), _split_halves(on_device)]
    wanted = [matrix.sum(0, np.int32), (matrix * matrix).sum(1, np.int32), matrix.view(np.int16)]
    return all(map(np.array_equal, read_tensors(found), wanted))


def _has_accurate_norms() -> bool:
    rows = (_draw_words(4 * NORM_ROW_ELEMENTS) / 2**31).astype(np.float32).reshape(4, -1)
    rows[1:, 5] = np.nan, np.inf, 1e30
    [norms] = read_tensors([_compute_row_norms(upload(rows).tensor)])
    wanted = np.linalg.norm(rows.astype(np.float64), axis=1)
    is_accurate = np.isclose(norms, wanted, rtol=1e-6)
    shows_overflow = norms[3] == np.inf or is_accurate[3]
    return bool(is_accurate[0] and shows_overflow and not np.isfinite(norms[1:3]).any())


def _list_words(value: DeviceArray) -> Pieces:
    """Return int32 vectors that represent a tensor's bytes: their own words, or sums of these."""
    vector = value.tensor.reshape(-1) if value.size else mint.zeros(1, dtype=ms.int32)
    is_aligned = vector.storage_offset() * vector.itemsize % 4 == 0
    may_be_scalar = vector.size == 1 and vector.itemsize != 4  # MindSpore crashes if a view changes its item size
    if may_be_scalar or not is_aligned or str(vector.device).startswith("CPU"):
        vector = DeviceArray(vector).copy().tensor
    if vector.nbytes % 4 == 0:
        return _condense_words(vector.view(ms.int32))
    data = vector.view(ms.uint8)
    whole = data.size // 4 * 4
    words = _condense_words(_slice(data, 0, whole).view(ms.int32)) if whole else []
    return [*words, _slice(data, whole, data.size).to(ms.int32)]


def _condense_words(words: Tensor) -> Pieces:
    """Replace the words of a large tensor by the sums of their rows and columns."""
    if words.size <= MAX_BATCHED_WORDS:
        return [words]
    width = math.isqrt(words.size) | 1  # an even number of flipped signs would cancel in a row's sum
    matrix, rest = _split_rows(words, width)
    return [_join([_sum_words(matrix, 0), _sum_words(matrix, 1), *rest])]  # a queued view would keep the whole tensor


def _hash_rows(words: Tensor) -> Tensor:
    """Return LANES words for each row of a matrix. Zeros at a row's end do not affect them."""
    count = words.shape[0]
    columns = _sum_words(_split_halves(words).view(count, -1, 2 * ROW_WORDS), 1)
    rows = _split_halves(_sum_words(words.view(count, -1, ROW_WORDS), 2))
    sums = ops.concat([columns, rows], 1).view(count, 1, -1)
    return _sum_words(sums * _upload_multipliers(sums.shape[2]), 2).view(-1)


def _split_halves(words: Tensor) -> Tensor:
    """Return the 16-bit halves as words. Sums and products modulo 2**32 would lose changes of the highest bits."""
    return words.view(ms.int16).to(ms.int32)


@cache
def _upload_multipliers(count: int) -> Tensor:
    multipliers = _draw_words(count * LANES).reshape(count, LANES) | 1
    return upload(np.ascontiguousarray(multipliers.T)).tensor


def _draw_words(count: int) -> Array:
    """Return the start of a fixed pseudorandom sequence."""
    return np.frombuffer(hashlib.shake_128(b"muster").digest(4 * count), "<i4").copy()


def _sum_words(words: Tensor, axis: int) -> Tensor:
    return mint.sum(words, axis, dtype=ms.int32)


def _queue_squares(values: Mapping[str, DeviceArray]) -> _Batches:
    batches = _Batches(_sum_row_squares)
    for name, value in values.items():
        batches.add(name, _list_magnitudes(value.tensor.reshape(-1)) if value.size else [mint.zeros(1)])
    return batches


def _list_magnitudes(vector: Tensor) -> Pieces:
    """Return short vectors with the same sum of squares."""
    if vector.size <= MAX_BATCHED_WORDS:
        return [vector]
    matrix, rest = _split_rows(vector, NORM_ROW_ELEMENTS)
    return [_compute_row_norms(matrix), *rest]


def _compute_row_norms(matrix: Tensor) -> Tensor:
    return mint.linalg.vector_norm(matrix, 2, 1)


def _sum_row_squares(matrix: Tensor) -> Tensor:
    """Add the two halves of each row repeatedly. The order of a longer sum could depend on the number of rows."""
    sums = matrix * matrix
    while sums.shape[1] > 1:
        sums = mint.sum(sums.view(matrix.shape[0], 2, -1), 1)
    return sums.view(-1).view(ms.int32)


def _settle_squares(value: DeviceArray, words: Array) -> float:
    """Return a sum of squares from the device. If it has left the range of float32, measure a scaled tensor."""
    squares = float(words.view(np.float32).item())
    if math.isnan(squares) or value.size * UNDERFLOW <= squares < math.inf:
        return squares
    scale = SCALE_DOWN if squares == math.inf else SCALE_UP
    vector = value.tensor.reshape(-1)
    batches = _Batches(_sum_row_squares)
    for begin in range(0, vector.size, BATCH_WORDS):
        batches.add(str(begin), _list_magnitudes(_slice(vector, begin, min(begin + BATCH_WORDS, vector.size)) * scale))
    [parts] = _download(batches)
    return math.fsum(part.view(np.float32).item() for part in parts.values()) / scale**2


def _group_by_width(sizes: Mapping[str, int]) -> Iterator[tuple[int, list[str]]]:
    """Yield the width of each matrix, which is a power of two, and the vectors that are its rows."""
    width = 0
    names: list[str] = []
    for name in sorted(sizes, key=sizes.__getitem__, reverse=True):
        needed = max(ROW_WORDS, 1 << (sizes[name] - 1).bit_length())
        limit = BATCH_WORDS if needed == width else MIXED_BATCH_WORDS
        if names and (len(names) + 1) * width > limit:
            yield width, names
            names = []
        width = width if names else needed
        names.append(name)
    if names:
        yield width, names


def _stack_rows(rows: Sequence[Pieces], width: int) -> Tensor:
    gaps = [width - _count_words(pieces) for pieces in rows]
    zeros = mint.zeros(max(gaps), dtype=rows[0][0].dtype) if any(gaps) else None
    padding = {gap: [_slice(zeros, 0, gap)] if gap else [] for gap in set(gaps)}
    vectors = [vector for pieces, gap in zip(rows, gaps, strict=True) for vector in (*pieces, *padding[gap])]
    return _join(vectors).view(len(rows), width)


def _split_rows(vector: Tensor, width: int) -> tuple[Tensor, Pieces]:
    """Return a view of the complete rows, and the remaining elements, if any."""
    end = vector.size // width * width
    return _slice(vector, 0, end).view(-1, width), [_slice(vector, end, vector.size)] if end < vector.size else []


def _download(*all_batches: _Batches) -> list[dict[str, Array]]:
    """Return the words of each vector in each of the batches."""
    for batches in all_batches:
        batches.launch()
    results = [result for batches in all_batches for result in batches.results]
    words = read_tensors([_join(results)])[0] if results else np.empty(0, np.int32)
    found = []
    for batches in all_batches:
        own, words = np.split(words, [_count_words(batches.results)])
        found.append(dict(zip(batches.names, own.reshape(len(batches.names), -1), strict=True)) if own.size else {})
    return found


def _join(vectors: Pieces) -> Tensor:
    return ops.concat(vectors) if len(vectors) > 1 else vectors[0]


def _slice(vector: Tensor, begin: int, end: int) -> Tensor:
    return mint.narrow(vector, 0, begin, end - begin)


def _count_words(pieces: Pieces) -> int:
    return sum(piece.size for piece in pieces)
