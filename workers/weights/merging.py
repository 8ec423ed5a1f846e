"""Streaming reconstruction of a user's parameter from its slices and copies in a checkpoint."""

from collections.abc import Iterator, Sequence
from functools import partial
from math import prod

import numpy as np
import xxhash

from workers.common.errors import ExportError
from workers.common.messages.reason import Reason
from workers.common.storage.index import StoredTensor, TensorReader, TensorSpec
from workers.common.storage.interface import CHUNK_BYTES, Chunk, Storage
from workers.weights.formats import LazyTensor


def open_tensor(storage: Storage, tensor: StoredTensor) -> LazyTensor:
    """Return a tensor as it is stored."""
    return LazyTensor(tensor.spec, lambda: TensorReader(storage, tensor).read_chunks(tensor.spec.nbytes))


def concatenate(storage: Storage, slices: Sequence[StoredTensor], axis: int) -> LazyTensor:
    """Return the concatenation of tensors of one dtype along an axis."""
    first = slices[0].spec
    shape = (*first.shape[:axis], sum(item.spec.shape[axis] for item in slices), *first.shape[axis + 1 :])
    return LazyTensor(TensorSpec(first.dtype, shape), partial(_interleave_rows, storage, slices, prod(shape[:axis])))


def check_equal(name: str, copies: Sequence[LazyTensor]) -> None:
    """Raise ExportError if the copies of a parameter differ."""
    if len(copies) > 1 and len({(copy.spec, _hash_values(copy)) for copy in copies}) > 1:
        raise ExportError(Reason.of("export_diverged_copies", name=name))


def _interleave_rows(storage: Storage, slices: Sequence[StoredTensor], rows: int) -> Iterator[Chunk]:
    """Yield the first row of every slice, then the second, and so on."""
    sources = [(TensorReader(storage, item), item.spec.nbytes // rows) for item in slices if item.spec.nbytes]
    if not sources:
        return
    batch = max(1, CHUNK_BYTES // sum(width for _, width in sources))
    for begin in range(0, rows, batch):
        if batch == 1:  # a row may be larger than a chunk
            for reader, width in sources:
                yield from reader.read_chunks(width)
            continue
        blocks = [np.empty((min(batch, rows - begin), width), np.uint8) for _, width in sources]
        for (reader, _), block in zip(sources, blocks, strict=True):
            reader.read_into(block.ravel().data)
        yield np.concatenate(blocks, 1).ravel().data


def _hash_values(tensor: LazyTensor) -> bytes:
    total = xxhash.xxh3_128()
    for chunk in tensor.read_chunks():
        total.update(chunk)
    return total.digest()
