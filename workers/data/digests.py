"""Content digests used to verify that all ranks have the same dataset and code. Does not require MindSpore."""

import hashlib
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import xxhash

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.data.dataset import Columns, is_pipeline
from workers.data.feed import Feed
from workers.data.mixture import has_prefetch, naming_source
from workers.data.seeding import GENERATOR_MONITOR, seed_sample
from workers.numerics.permutation import Permutation

SEEDED_ITEMS = 64
SOURCE_ITEMS = 16
"""Fewer, because a mixture may have a hundred sources."""
MAX_HASHED_BYTES = 1 << 30
"""Larger columns are often memory-mapped from a network file system; reading them whole would delay every start."""
CHUNK_BYTES = 16 << 20


def data_digest(feed: Feed, seed: int) -> str:
    """Return a digest of the dataset: its length, and types, shapes and bytes of 64 seeded items."""
    drawn = np.random.Generator(np.random.Philox(key=seed)).integers(0, feed.length, SEEDED_ITEMS)
    total = hashlib.sha256(str(feed.length).encode())
    for index in drawn.tolist():
        total.update(f"{index}|".encode())
        _fold(total, feed.sample(index))
    if is_pipeline(feed.dataset) and feed.dataset.is_drawn_per_epoch:
        # Ranks that agree on the first epoch may still draw other rows in the second.
        _fold(total, feed.name_rows(drawn.tolist(), 1))
    return total.hexdigest()


def columns_digest(feed: Feed) -> str:
    """Return a digest of all rows of a dataset of numeric columns; "" for other datasets, and for very large ones."""
    return _digest_columns(feed.dataset)


def digest_source(name: str, source: Any) -> str:
    """Return the identity of a mixture's source. Checkpoints store it, so its form must not change."""
    total = hashlib.sha256(f"{len(source)}|{_digest_columns(source)}|".encode())
    if callable(getattr(source, "fingerprint", None)):
        total.update(str(source.fingerprint()).encode())
        return total.hexdigest()
    order = Permutation(len(source), 0, "", 0)
    rows = [order[place] for place in range(min(len(source), SOURCE_ITEMS))]
    if has_prefetch(source):
        source.prefetch(rows)
    with naming_source(name), GENERATOR_MONITOR.aside():
        for row in rows:
            seed_sample(row)  # it may be augmented
            _fold(total, source[row])
        if is_pipeline(source) and source.is_drawn_per_epoch:
            _fold(total, source.name_rows(rows, 1))
    return total.hexdigest()


def _digest_columns(dataset: Any) -> str:
    if not isinstance(dataset, Columns) or not dataset.is_plain:
        return ""
    if sum(column.nbytes for column in dataset.values) > MAX_HASHED_BYTES:
        return ""
    total = xxhash.xxh3_128()
    for column in dataset.values:
        for rows in np.array_split(column, 1 + column.nbytes // CHUNK_BYTES):
            total.update(rows.tobytes())
    return total.hexdigest()


def _fold(total: "hashlib._Hash", value: Any) -> None:
    """Add a value's content to a digest. Raise ProgramError for an object whose content cannot be read."""
    match value:
        case None | bool() | int() | float() | complex() | str() | bytes():
            total.update(f"{type(value).__name__}|{value!r}|".encode("utf-8", "backslashreplace"))
        case Mapping():
            total.update(f"mapping|{len(value)}|".encode())
            for key in sorted(value, key=repr):
                _fold(total, key)
                _fold(total, value[key])
        case list() | tuple():
            total.update(f"{type(value).__name__}|{len(value)}|".encode())
            for part in value:
                _fold(total, part)
        case _:
            array = np.asarray(value.asnumpy() if hasattr(value, "asnumpy") else value)
            if array.dtype == object and array.ndim == 0:
                raise ProgramError(Reason.of("refused_item", type=type(value).__name__))
            total.update(f"array|{array.dtype}|{array.shape}|".encode())
            if array.dtype == object:
                for part in array.ravel().tolist():
                    _fold(total, part)
            else:
                total.update(np.ascontiguousarray(array).tobytes())


def code_digest(code: Path, pattern: str = "*", omitted: Collection[str] = ()) -> str:
    """Return a digest of the code folder's file names and bytes, without compiled files and the top-level `omitted`."""
    total = hashlib.sha256()
    for path in sorted(code.rglob(pattern)):
        if path.is_file() and "__pycache__" not in path.parts and path.relative_to(code).parts[0] not in omitted:
            total.update(path.relative_to(code).as_posix().encode() + b"\0")
            with path.open("rb") as file:
                hashlib.file_digest(file, lambda: total)
    return total.hexdigest()
