"""The rows of the embedding and the output head beyond the tokenizer: those of an adapter, and those of new tokens."""

from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

import numpy as np

from workers.common.messages.reason import Reason
from workers.common.storage.interface import Chunk
from workers.numerics.state import Array
from workers.weights.huggingface.adapter import Adapter
from workers.weights.huggingface.tokens import count_ids
from workers.weights.pretrained.files import index_weights
from workers.weights.pretrained.tensors import FileTensor
from workers.weights.pretrained.tying import HEAD, find_embedding

RECORD = "muster.json"
"""Identifies an export, whose tokenizer is the one that it was trained with."""
CHUNK_ROWS = 256
PADDING_MULTIPLE = 8
MAX_NAMED = 8


def find_own_rows(adapter: Adapter, folder: Path, base: Path) -> list[int]:
    """Return the ids beyond the tokenizer whose rows an adapter added or changed, as if it was saved without it.

    Training also moves the rows that no token uses. These are told apart only if the adapter has its tokenizer.
    """
    stored = index_weights([base])
    embedding = find_embedding(stored)
    tables = {name: adapter.weights[name] for name in (embedding, HEAD) if name in adapter.weights}
    start = count_ids(base, folder) if tables else None
    if start is None or start >= adapter.vocab_size:
        return []
    has_new_tokens = start > (count_ids(base) or 0)
    if adapter.vocab_size != stored[embedding].shape[0]:
        is_padded = has_new_tokens and adapter.vocab_size % PADDING_MULTIPLE == 0
        return [] if is_padded else list(range(start, adapter.vocab_size))
    if has_new_tokens or (folder / RECORD).is_file():
        return []
    changed = [_compare_rows(table, stored.get(name, stored[embedding]), start) for name, table in tables.items()]
    return [start + int(index) for index in np.flatnonzero(np.any(changed, axis=0))]


def _compare_rows(table: FileTensor, original: FileTensor, start: int) -> Array:
    """Return whether each row from `start` differs by more than rounding to 16 bits."""
    chunks = zip(*(_read_rows(each, start, table.shape[0]) for each in (table, original)), strict=True)
    return np.concatenate([~np.isclose(new, old, rtol=2**-7, atol=1e-7).all(axis=1) for new, old in chunks])


def describe_own_rows(rows: Sequence[int], new_ids: range = range(0), tokens: Sequence[str] = ()) -> list[Reason]:
    """Return notes on the new tokens that get an adapter's own `rows`, and on the rows that no token reaches."""
    notes = []
    if kept := [repr(tokens[new_ids.index(row)]) for row in rows if row in new_ids]:
        names = kept if len(kept) <= MAX_NAMED else [*kept[: MAX_NAMED - 1], "...", kept[-1]]
        notes.append(Reason.of("adapter_rows_kept", tokens=", ".join(names)))
    if unreachable := [row for row in rows if row not in new_ids]:
        notes.append(Reason.of("adapter_rows_unreachable", count=len(unreachable), first=unreachable[0]))
    return notes


def encode_rows(table: FileTensor, new_ids: range, kept: Collection[int]) -> Iterator[Chunk]:
    """Yield a float32 table. As in transformers, a new token has the mean of the old tokens' rows, unless `kept`."""
    count = min(table.shape[0], new_ids.start)
    total = np.zeros(table.shape[1], np.float64)
    for rows in _read_rows(table, 0, count):
        for row in rows:  # the order of the additions must not depend on the CPU
            total += row
        yield rows.tobytes()
    mean = (total / count).astype(np.float32)
    for index in range(count, new_ids.stop):
        yield (next(_read_rows(table, index, index + 1)) if index in kept else mean).tobytes()
    yield from (rows.tobytes() for rows in _read_rows(table, new_ids.stop, table.shape[0]))


def _read_rows(table: FileTensor, begin: int, end: int) -> Iterator[Array]:
    for start in range(begin, end, CHUNK_ROWS):
        rows = np.empty((min(CHUNK_ROWS, end - start), table.shape[1]), np.float32)
        table.read_into(rows, offset=start)
        yield rows
