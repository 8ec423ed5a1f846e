"""Blockwise causal attention, which skips the blocks of keys that a block of queries cannot see.

A tile holds the scores of one block of queries, for some key-value heads, against all blocks of keys that it sees.
Whole rows fit MindSpore's fused softmax, and need no running maximum. The backward pass recomputes each tile.
The last block comes first, because tiles of growing size would fragment MindSpore's memory pool.

An accelerator would wait for each index that selects a tile, so `DeviceAttention` uses views, and skips no block.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeAlias

import numpy as np
from mindspore import Tensor, float32, int32, ops

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.device.arrays import LINK, allocate_tensor, convert, make_tensor, read_tensor
from workers.compute.device.runtime import is_cpu_target
from workers.compute.operators.tiles import (
    MASKED,
    TILE_SAMPLER,
    TiledOperator,
    check_tile_size,
    count_up,
    multiply,
    take_rows,
)
from workers.numerics.state import Array

CPU_TILE_SCORES = 1 << 22
"""A tile takes several key-value heads up to this size, because each operator call has a fixed cost."""
DEVICE_TILE_SCORES = 1 << 26
"""A tile has all heads, and fewer queries than a block if it would exceed this size."""
AB = ops.BatchMatMul()
ABT = ops.BatchMatMul(transpose_b=True)
ATB = ops.BatchMatMul(transpose_a=True)
_softmax = ops.Softmax()
Rows: TypeAlias = "Tensor | Array"


@dataclass(frozen=True, slots=True)
class Tile:
    """The rows of the flattened queries and keys for some key-value heads, and the mask that each head's scores add."""

    first_head: int
    queries: Array
    keys: Array
    mask: Array


class KeyGradient:
    """Sums the tiles' gradients of the keys or values. A head's range of keys only moves backwards."""

    def __init__(self) -> None:
        self._open: dict[int, tuple[Array, Tensor]] = {}
        self._finished: list[tuple[Array, Tensor]] = []

    def add(self, tile: Tile, gradient: Tensor) -> None:
        """Add a tile's gradient, and set aside that of the keys after it."""
        if tile.first_head in self._open:
            rows, total = self._open[tile.first_head]
            shared = int(tile.keys[0, -1] + 1 - rows[0, 0])
            heads, keys, size = gradient.shape
            self._finished.append((rows[:, shared:], _take_keys(total, shared, rows.shape[1])))
            if shared:
                total = _take_keys(total, 0, shared)
                if shared < keys:
                    total = ops.concat((ops.zeros((heads, keys - shared, size), float32), total), 1)
                gradient = gradient + total
        self._open[tile.first_head] = tile.keys, gradient

    def join(self) -> Tensor:
        """Return the gradient of all rows."""
        self._finished += self._open.values()
        return _join_rows(self._finished)


class BlockwiseAttention(TiledOperator):
    """Causal attention in tiles, with memory linear in the sequence length. See Context.BlockwiseAttention."""

    def __init__(self, block_size: int, scale: float | None) -> None:
        super().__init__()
        check_tile_size("block_size", block_size)
        self.block_size = int(block_size)
        self.scale = scale

    def construct(self, queries: Tensor, keys: Tensor, values: Tensor, positions: Tensor) -> Tensor:
        """Return the weighted values for each query."""
        check_shapes(queries.shape, keys.shape, values.shape, positions.shape)
        q, k, v = map(_prepare_rows, (queries, keys, values))
        outputs = []
        scale = self.get_scale(queries)
        for tile in self._list_tiles(positions, queries.shape[1], keys.shape[1]):
            weights = _compute_weights(_read_tile(q, tile.queries) * scale, _read_tile(k, tile.keys), tile.mask)
            outputs.append((tile.queries, multiply(AB, weights, _read_tile(v, tile.keys))))
        return convert(_join_rows(outputs), values.dtype).reshape((*queries.shape[:3], -1))

    def bprop(
        self, queries: Tensor, keys: Tensor, values: Tensor, positions: Tensor, out: Tensor, gradient: Tensor
    ) -> tuple[Tensor | None, ...]:
        """Return the gradients of the queries, keys and values. They are computed in float32."""
        matrices = [_prepare_rows(x) for x in (queries, out, gradient, keys, values)]
        d_q = []
        d_k = KeyGradient()
        d_v = KeyGradient()
        scale = self.get_scale(queries)
        for tile in self._list_tiles(positions, queries.shape[1], keys.shape[1]):
            d_q.append((tile.queries, _differentiate_tile(tile, matrices, scale, d_k, d_v)))
        found = _join_rows(d_q), d_k.join(), d_v.join()
        pairs = zip(found, (queries, keys, values), strict=True)
        return *(convert(each, like.dtype).reshape(like.shape) for each, like in pairs), None

    def get_scale(self, queries: Tensor) -> float:
        """Return the factor of the scores."""
        return float(queries.shape[3] ** -0.5 if self.scale is None else self.scale)

    def _list_tiles(self, positions: Tensor, heads: int, groups: int) -> Iterator[Tile]:
        """Yield the tiles. The query heads that share a key-value head are stacked, which avoids repeating its keys."""
        samples, length = positions.shape
        repeats = heads // groups
        max_heads = CPU_TILE_SCORES // (repeats * self.block_size * length)
        tile_heads = max((each for each in range(1, min(max_heads, groups) + 1) if groups % each == 0), default=1)
        for sample in range(samples):
            for own, seen, mask in _list_masks(positions[sample], self.block_size):
                tiles = []
                for first in range(sample * groups, (sample + 1) * groups, tile_heads):
                    queries = np.arange(first * repeats, (first + tile_heads) * repeats)[:, None] * length + own
                    keys = np.arange(first, first + tile_heads)[:, None] * length + seen
                    tiles.append(Tile(first, queries.reshape(tile_heads, -1), keys, mask))
                yield from TILE_SAMPLER.shorten_repeats(tiles, partial(_keep_last_keys, len(own)))


class DeviceAttention(BlockwiseAttention):
    """The form for accelerators, which neither reads nor uploads a tensor."""

    def construct(self, queries: Tensor, keys: Tensor, values: Tensor, positions: Tensor) -> Tensor:
        """Return the weighted values for each query."""
        check_shapes(queries.shape, keys.shape, values.shape, positions.shape)
        outputs = []
        for block in self._list_blocks(queries.shape):
            q = _read_block(queries, block, keys.shape[1]) * self.get_scale(queries)
            k, v = (_read_block(x, slice(block.stop), x.shape[1]) for x in (keys, values))
            weighted = multiply(AB, _compute_block_weights(q, k, positions, block), v)
            outputs.append(weighted.reshape((*queries.shape[:2], -1, values.shape[3])))
        return convert(ops.concat(outputs, 2), values.dtype)

    def bprop(
        self, queries: Tensor, keys: Tensor, values: Tensor, positions: Tensor, out: Tensor, gradient: Tensor
    ) -> tuple[Tensor | None, ...]:
        """Return the gradients of the queries, keys and values. They are computed in float32."""
        d_q = []
        d_k = None
        d_v = None
        scale = self.get_scale(queries)
        for block in self._list_blocks(queries.shape):
            q, result, d_out = (_read_block(x, block, keys.shape[1]) for x in (queries, out, gradient))
            k, v = (_read_block(x, slice(block.stop), x.shape[1]) for x in (keys, values))
            q = q * scale
            weights = _compute_block_weights(q, k, positions, block)
            d_scores = (multiply(ABT, d_out, v) - (d_out * result).sum(2, keepdims=True)) * weights
            d_v = _add_shorter(multiply(ATB, weights, d_out), d_v)
            d_k = _add_shorter(multiply(ATB, d_scores, q), d_k)
            d_q.append((multiply(AB, d_scores, k) * scale).reshape((*queries.shape[:2], -1, queries.shape[3])))
        pairs = zip((ops.concat(d_q, 2), d_k, d_v), (queries, keys, values), strict=True)
        return *(convert(each, like.dtype).reshape(like.shape) for each, like in pairs), None

    def _list_blocks(self, shape: Sequence[int]) -> list[slice]:
        samples, heads, length, _ = shape
        size = max(1, min(self.block_size, DEVICE_TILE_SCORES // (samples * heads * length)))
        return [slice(begin, min(begin + size, length)) for begin in range(0, length, size)]


def create_blockwise(block_size: int, scale: float | None) -> BlockwiseAttention:
    """Return the form for this process's device."""
    return (BlockwiseAttention if is_cpu_target() else DeviceAttention)(block_size, scale)


def _read_block(x: Tensor, tokens: slice, groups: int) -> Tensor:
    """Return some tokens in float32, as one matrix for each sample and key-value head."""
    return convert(x[:, :, tokens]).reshape(x.shape[0] * groups, -1, x.shape[3])


def _compute_block_weights(queries: Tensor, keys: Tensor, positions: Tensor, block: slice) -> Tensor:
    scores = multiply(ABT, queries, keys)
    mask = convert(find_hidden_keys(positions[:, block], block.start)) * float(MASKED)
    by_sample = scores.reshape((mask.shape[0], -1, *mask.shape[1:]))
    return _softmax(by_sample + mask.unsqueeze(1)).reshape(scores.shape)


def _add_shorter(gradient: Tensor, total: Tensor | None) -> Tensor:
    """Add the gradient of fewer keys."""
    if total is None:
        return gradient
    count = total.shape[1]
    return ops.concat((gradient[:, :count] + total, gradient[:, count:]), 1)


def _keep_last_keys(count: int, tile: Tile) -> Tile:
    """Limit a tile to the keys of its own block, so that every query, key and value still affects the results."""
    return replace(tile, keys=tile.keys[:, -count:], mask=tile.mask[:, -count:])


def _differentiate_tile(
    tile: Tile, matrices: Sequence[Rows], scale: float, d_k: KeyGradient, d_v: KeyGradient
) -> Tensor:
    """Add a tile's gradients of the keys and values, and return that of its queries."""
    q, out, d_out = (_read_tile(x, tile.queries) for x in matrices[:3])
    k, v = (_read_tile(x, tile.keys) for x in matrices[3:])
    q = q * scale
    weights = _compute_weights(q, k, tile.mask)
    d_v.add(tile, multiply(ATB, weights, d_out))
    # The softmax's gradient subtracts each row's mean. As one more column of a matrix product, that is nearly free.
    means = _flatten(d_out * out).sum(1).reshape((*tile.queries.shape, 1))
    ones = ops.ones((*tile.keys.shape, 1), float32)
    d_scores = multiply(ABT, ops.concat((d_out, -means), 2), ops.concat((v, ones), 2)) * weights
    d_k.add(tile, multiply(ATB, d_scores, q))
    return multiply(AB, d_scores, k) * scale


def _list_masks(positions: Tensor, size: int) -> Iterator[tuple[Array, Array, Array]]:
    """Yield each block's tokens, the tokens from the first block that it or a later one sees, and their mask."""
    tokens = np.arange(positions.shape[0], dtype=np.int32)
    firsts = np.clip(np.subtract(tokens, read_tensor(positions), dtype=np.int64), 0, tokens).astype(np.int32)
    for begin in reversed(range(0, len(tokens), size)):
        own = tokens[begin : begin + size]
        seen = tokens[firsts[begin:].min() // size * size : begin + size]
        is_hidden = (seen < firsts[own, None]) | (seen > own[:, None])
        yield own, seen, is_hidden * MASKED


def find_hidden_keys(positions: Tensor, begin: int = 0) -> Tensor:
    """Return the Boolean mask (samples, queries, keys) for the positions of the tokens from `begin` on."""
    keys = count_up(begin + positions.shape[1], int32)
    queries = keys[begin:].reshape(-1, 1)
    return ops.logical_or(keys > queries, keys < queries - convert(positions, int32).clamp(min=0).unsqueeze(2))


def check_shapes(queries: Sequence[int], keys: Sequence[int], values: Sequence[int], positions: Sequence[int]) -> None:
    """Raise ProgramError unless the shapes of the attention's arguments match."""
    if not _have_matching_shapes(queries, keys, values, positions):
        shapes = ", ".join(map(str, (queries, keys, values, positions)))
        raise ProgramError(Reason.of("attention_shapes", shapes=shapes))


def _have_matching_shapes(
    queries: Sequence[int], keys: Sequence[int], values: Sequence[int], positions: Sequence[int]
) -> bool:
    """The tensors are (samples, heads, length, size), and the positions (samples, length)."""
    if not len(queries) == len(keys) == len(values) == 4:
        return False
    if keys[:3] != values[:3] or queries[3] != keys[3]:
        return False
    return queries[::2] == keys[::2] == positions and queries[1] % keys[1] == 0


def _flatten(x: Tensor) -> Tensor:
    return convert(x).reshape(-1, x.shape[-1])


def _prepare_rows(x: Tensor) -> Rows:
    """Return a flattened tensor for `_read_tile`. Each read of a view copies it, so a small one is read only once."""
    if LINK.is_copying or x.size > CPU_TILE_SCORES:
        return _flatten(x)
    return read_tensor(convert(x)).reshape(-1, x.shape[-1])


def _read_tile(x: Rows, rows: Array) -> Tensor:
    """Return some rows of a flattened tensor. A gather first copies all of a view, so it gets a short one."""
    if isinstance(x, np.ndarray):
        tile = allocate_tensor((*rows.shape, x.shape[1]), float32)
        x.take(rows, 0, read_tensor(tile), "clip")  # the default mode would buffer the result
        return tile
    begin = int(rows.min())
    return take_rows(x[begin : int(rows.max()) + 1], rows - begin)


def _compute_weights(queries: Tensor, keys: Tensor, mask: Array) -> Tensor:
    scores = multiply(ABT, queries, keys)
    if LINK.is_copying:
        return _softmax(scores + ops.tile(make_tensor(mask[None]), (len(scores), scores.shape[1] // len(mask), 1)))
    first = int(mask.any(0).argmax())  # all queries see the keys before it
    read_tensor(scores).reshape(-1, *mask.shape)[:, :, first:] += mask[:, first:]
    return _softmax(scores)


def _take_keys(x: Tensor, start: int, stop: int) -> Tensor:
    """Return x[:, start:stop]. A view would keep all of `x` in memory."""
    return x if stop - start == x.shape[1] else ops.gather(x, make_tensor(np.arange(start, stop, dtype=np.int32)), 1)


def _join_rows(parts: list[tuple[Array, Tensor]]) -> Tensor:
    """Return the matrix of which each part holds some rows. It frees the parts, by emptying the list."""
    order = np.argsort(np.hstack([rows for rows, _ in parts]), None, "stable")
    joined = ops.concat([values for _, values in parts], 1)
    parts.clear()
    return take_rows(_flatten(joined), order)
