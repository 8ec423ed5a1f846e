"""Blockwise causal attention, which skips the blocks of keys that a block of queries cannot see.

A tile holds the scores of one block of queries, for one key-value head, against all blocks of keys that it sees. Whole
rows fit MindSpore's fused softmax, and need no running maximum. The backward pass recomputes each tile.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from mindspore import Tensor, ops

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.device.arrays import make_tensor, read_tensor
from workers.compute.operators.tiles import (
    AB,
    ABT,
    ATB,
    MASKED,
    TiledOperator,
    check_tile_size,
    convert,
    expand_column,
    multiply,
    take_rows,
)
from workers.numerics.state import Array

_softmax = ops.Softmax()


@dataclass(frozen=True, slots=True)
class Tile:
    """Rows of the queries and of the keys, each flattened to a matrix, and the mask that is added to their scores."""

    queries: Array
    keys: slice
    mask: Tensor


class BlockwiseAttention(TiledOperator):
    """See Context.BlockwiseAttention."""

    def __init__(self, block_size: int, scale: float | None) -> None:
        super().__init__()
        check_tile_size("block_size", block_size)
        self.block_size, self.scale = int(block_size), scale

    def construct(self, queries: Tensor, keys: Tensor, values: Tensor, positions: Tensor) -> Tensor:
        """Return the weighted values for each query."""
        _check_shapes(queries.shape, keys.shape, values.shape, positions.shape)
        q, k, v = map(_flatten, (queries, keys, values))
        outputs, rows, scale = [], [], self._get_scale(queries)
        for tile in self._list_tiles(positions, queries.shape[1], keys.shape[1]):
            weights = _compute_weights(take_rows(q, tile.queries) * scale, k[tile.keys], tile.mask)
            outputs.append(multiply(AB, weights, v[tile.keys]))
            rows.append(tile.queries)
        return convert(_restore_order(outputs, rows), values.dtype).reshape((*queries.shape[:3], -1))

    def bprop(
        self, queries: Tensor, keys: Tensor, values: Tensor, positions: Tensor, out: Tensor, gradient: Tensor
    ) -> tuple[Tensor | None, ...]:
        """Return the gradients of the queries, keys and values. They are computed in float32."""
        q, k, v, d_out = map(_flatten, (queries, keys, values, gradient))
        means, scale = (d_out * _flatten(out)).sum(1, keepdims=True), self._get_scale(queries)
        d_q, rows, d_k, d_v = [], [], dict[int, Tensor](), dict[int, Tensor]()
        for tile in self._list_tiles(positions, queries.shape[1], keys.shape[1]):
            scaled, seen, d_tile = take_rows(q, tile.queries) * scale, k[tile.keys], take_rows(d_out, tile.queries)
            weights = _compute_weights(scaled, seen, tile.mask)
            d_scores = multiply(ABT, d_tile, v[tile.keys]) - expand_column(take_rows(means, tile.queries), weights)
            d_scores = d_scores * weights
            d_q.append(multiply(AB, d_scores, seen) * scale)
            rows.append(tile.queries)
            self._add_blocks(d_k, tile.keys.start, multiply(ATB, d_scores, scaled))
            self._add_blocks(d_v, tile.keys.start, multiply(ATB, weights, d_tile))
        found = _restore_order(d_q, rows), _join_blocks(d_k), _join_blocks(d_v)
        pairs = zip(found, (queries, keys, values), strict=True)
        return *(convert(each, like.dtype).reshape(like.shape) for each, like in pairs), None

    def _get_scale(self, queries: Tensor) -> float:
        return float(queries.shape[3] ** -0.5 if self.scale is None else self.scale)

    def _list_tiles(self, positions: Tensor, heads: int, groups: int) -> Iterator[Tile]:
        """Yield the tiles. The query heads that share a key-value head are stacked, which avoids repeating its keys."""
        length, repeats, size = positions.shape[1], heads // groups, self.block_size
        tokens = np.arange(length)
        firsts = np.clip(np.subtract(tokens, read_tensor(positions), dtype=np.int64), 0, tokens)
        for sample in range(len(firsts)):
            for begin in range(0, length, size):
                own, first = tokens[begin : begin + size], firsts[sample, begin : begin + size]
                start, stop = int(first.min()) // size * size, begin + len(own)
                is_visible = (tokens[start:stop] >= first[:, None]) & (tokens[start:stop] <= own[:, None])
                mask = ops.tile(make_tensor(np.where(is_visible, np.float32(0), MASKED)), (repeats, 1))
                for group in range(sample * groups, (sample + 1) * groups):
                    rows = np.arange(group * repeats, (group + 1) * repeats)[:, None] * length + own
                    yield Tile(rows.ravel(), slice(group * length + start, group * length + stop), mask)

    def _add_blocks(self, totals: dict[int, Tensor], start: int, gradient: Tensor) -> None:
        """Add the gradient of the keys from row `start` on to the totals, which hold each block by its first row."""
        for offset in range(0, gradient.shape[0], self.block_size):
            block, row = gradient[offset : offset + self.block_size], start + offset
            totals[row] = block + totals.get(row, 0.0)  # a view would keep the whole gradient in memory


def _check_shapes(queries: Sequence[int], keys: Sequence[int], values: Sequence[int], positions: Sequence[int]) -> None:
    is_valid = len(queries) == len(keys) == len(values) == 4 and keys[:3] == values[:3] and queries[3] == keys[3]
    if not (is_valid and queries[::2] == keys[::2] == positions and queries[1] % keys[1] == 0):
        shapes = ", ".join(map(str, (queries, keys, values, positions)))
        raise ProgramError(Reason.of("attention_shapes", shapes=shapes))


def _flatten(x: Tensor) -> Tensor:
    return convert(x).reshape(-1, x.shape[3])


def _compute_weights(queries: Tensor, keys: Tensor, mask: Tensor) -> Tensor:
    return _softmax(multiply(ABT, queries, keys) + mask)


def _restore_order(parts: Sequence[Tensor], rows: Sequence[Array]) -> Tensor:
    return take_rows(ops.concat(parts), np.argsort(np.concatenate(rows)))


def _join_blocks(blocks: dict[int, Tensor]) -> Tensor:
    return ops.concat([blocks[row] for row in sorted(blocks)])
