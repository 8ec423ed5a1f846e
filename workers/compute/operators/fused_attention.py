"""Causal attention with Ascend's FlashAttention kernel: on packed documents, or with a mask for each pair of tokens.

The limits are those of MindSpore's `flash_attention_score`, which are tighter than CANN's.
"""

from collections.abc import Iterator, Sequence
from functools import cache, lru_cache, partial
from itertools import pairwise
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn, ops

from workers.common.errors import ProgramError
from workers.common.messages.reason import NOTHING, Reason
from workers.compute.device.arrays import convert, make_tensor
from workers.compute.operators.attention import BlockwiseAttention, check_shapes, create_blockwise, find_hidden_keys
from workers.compute.operators.fused import HALF_PRECISIONS, Case, FusedOperator, OperatorSelector, draw_tensors
from workers.compute.operators.tiles import TiledOperator, check_tile_size, count_up

BLOCK_SIZE = 256
PROBE_LENGTH = 520
MASKED_HEAD_SIZES = 64, 128, 256
MAX_MASKED_LENGTH = 8192
"""The mask takes one byte for each pair of tokens."""
HEAD_SIZES = range(16, 513, 16)
MAX_HEADS = 256
MAX_DOCUMENTS = 1024
MAX_TOKENS = 1 << 19
TRIANGLE_SIZE = 2048
"""The kernel expands a causal mask of this size to any length."""
CAUSAL_MODE = 3
BAND_MODE = 4


class PackedAttention(TiledOperator):
    """See Context.PackedAttention. With a 16-bit `dtype`, it uses the fused kernel within that kernel's limits."""

    def __init__(self, head_size: int, scale: float | None, window: int | None, dtype: Any = None) -> None:
        super().__init__()
        self.head_size = head_size
        self.window = window
        self.fused_dtype = dtype
        self.portable = create_blockwise(BLOCK_SIZE, scale)

    def construct(self, queries: Tensor, keys: Tensor, values: Tensor, ends: Sequence[int]) -> Tensor:
        """Return the weighted values for each query."""
        ends = tuple(map(int, ends))
        _check_documents(queries.shape, keys.shape, values.shape, ends, self.head_size)
        samples, length, heads, _ = queries.shape
        if self.fused_dtype is None or heads > MAX_HEADS or ends[-1] > MAX_TOKENS:
            positions = _upload_positions(ends, self.window).reshape(samples, length)
            return _swap_axes(self.portable(*map(_swap_axes, (queries, keys, values)), positions))
        inputs = [convert(x, self.fused_dtype).reshape(-1, *x.shape[2:]) for x in (queries, keys, values)]
        out = self._attend_in_groups(inputs, ends, self.portable.get_scale(queries))
        return convert(out, values.dtype).reshape(queries.shape)

    def _attend_in_groups(self, inputs: Sequence[Tensor], ends: tuple[int, ...], scale: float) -> Tensor:
        if len(ends) <= MAX_DOCUMENTS:
            return self._attend(inputs, ends, scale)
        middle = len(ends) // 2
        boundary = ends[middle - 1]
        first, second = zip(*(x.split([boundary, ends[-1] - boundary], dim=0) for x in inputs), strict=True)
        halves = (first, ends[:middle]), (second, tuple(end - boundary for end in ends[middle:]))
        return ops.concat([self._attend_in_groups(*half, scale) for half in halves])

    def _attend(self, inputs: Sequence[Tensor], ends: tuple[int, ...], scale: float) -> Tensor:
        longest = max(end - begin for begin, end in pairwise((0, *ends)))
        band = {"sparse_mode": CAUSAL_MODE}
        if self.window and self.window < longest:
            band = {"sparse_mode": BAND_MODE, "pre_tokens": self.window - 1}
        return ops.flash_attention_score(
            *inputs,
            inputs[0].shape[1],
            attn_mask=_create_triangle(),
            actual_seq_qlen=ends,
            actual_seq_kvlen=ends,
            scalar_value=scale,
            next_tokens=0,
            input_layout="TND",
            **band,
        )


class MaskedAttention(nn.Cell):  # type: ignore[misc]
    """Computes what `portable` does in one kernel, for the head sizes that the comparison covers."""

    def __init__(self, portable: BlockwiseAttention, dtype: Any) -> None:
        super().__init__()
        self.portable = portable
        self.dtype = dtype

    def construct(self, queries: Tensor, keys: Tensor, values: Tensor, positions: Tensor) -> Tensor:
        """Return the weighted values for each query."""
        check_shapes(queries.shape, keys.shape, values.shape, positions.shape)
        _, heads, length, size = queries.shape
        has_compared_size = size in MASKED_HEAD_SIZES and values.shape[3] == size
        if not has_compared_size or length > MAX_MASKED_LENGTH or heads > MAX_HEADS:
            return self.portable(queries, keys, values, positions)
        out = ops.flash_attention_score(
            *(convert(x, self.dtype) for x in (queries, keys, values)),
            heads,
            attn_mask=find_hidden_keys(positions).unsqueeze(1),
            scalar_value=self.portable.get_scale(queries),
            next_tokens=0,
            input_layout="BNSD",
        )
        return convert(out, values.dtype)


def create_packed_attention(
    selector: OperatorSelector, head_size: int, scale: float | None, window: int | None
) -> PackedAttention:
    """See Context.PackedAttention."""
    check_tile_size("head_size", head_size)
    if window is not None:
        check_tile_size("window", window)
    is_fused = selector.accepts(_describe_packed(head_size, window is not None))
    return PackedAttention(head_size, scale, window, selector.dtype if is_fused else None)


def create_attention(selector: OperatorSelector, block_size: int, scale: float | None) -> nn.Cell:
    """See Context.BlockwiseAttention."""
    portable = create_blockwise(block_size, scale)
    return MaskedAttention(portable, selector.dtype) if selector.accepts(MASKED_ATTENTION) else portable


def _check_documents(
    queries: Sequence[int], keys: Sequence[int], values: Sequence[int], ends: Sequence[int], head_size: int
) -> None:
    """Raise ProgramError unless the tensors are (samples, length, heads, size), and documents divide each sample."""
    has_four_axes = len(queries) == len(keys) == 4
    have_equal_sizes = has_four_axes and keys == values and queries[3] == keys[3] == head_size
    if not (have_equal_sizes and queries[:2] == keys[:2] and queries[2] % keys[2] == 0):
        shapes = ", ".join(map(str, (queries, keys, values)))
        raise ProgramError(Reason.of("attention_packed_shapes", shapes=shapes, size=head_size))
    samples, length = queries[:2]
    tokens = samples * length
    is_increasing = all(begin < end for begin, end in pairwise((0, *ends)))
    if not (is_increasing and set(ends) >= set(range(length, tokens + 1, length)) and ends[-1] == tokens):
        raise ProgramError(Reason.of("attention_ends", ends=str(ends)[:200], length=length, tokens=tokens))


def _swap_axes(x: Tensor) -> Tensor:
    return ops.transpose(x, (0, 2, 1, 3))


@lru_cache(maxsize=2)
def _upload_positions(ends: tuple[int, ...], window: int | None) -> Tensor:
    """Return the number of earlier tokens that each token attends to. The layers of a micro-batch share the upload."""
    positions = np.concatenate([np.arange(end - begin, dtype=np.int32) for begin, end in pairwise((0, *ends))])
    return make_tensor(np.minimum(positions, window - 1) if window else positions)


@cache
def _create_triangle() -> Tensor:
    tokens = count_up(TRIANGLE_SIZE, ms.int32)
    return tokens > tokens.reshape(-1, 1)


@cache
def _describe_packed(head_size: int, has_window: bool) -> FusedOperator:
    """Return the comparison for one head size, on grouped heads and documents of several lengths."""
    window = PROBE_LENGTH // 4 if has_window else None

    def attend(*inputs: Any, is_fused: bool) -> Tensor:
        return PackedAttention(head_size, None, window, inputs[0].dtype if is_fused else None)(*inputs)

    def list_cases(dtype: Any) -> Iterator[Case]:
        ends = PROBE_LENGTH * 3 // 4, PROBE_LENGTH * 3 // 4 + 1, PROBE_LENGTH
        yield draw_tensors([(1, PROBE_LENGTH, heads, head_size) for heads in (4, 2, 2)], dtype), [ends]

    fused, portable = (partial(attend, is_fused=each) for each in (True, False))
    limit = NOTHING if head_size in HEAD_SIZES else Reason.of("fused_head_size", size=head_size)
    return FusedOperator("attention", fused, portable, list_cases, HALF_PRECISIONS, limit=limit)


def _attend_with_mask(*inputs: Tensor) -> Tensor:
    return MaskedAttention(create_blockwise(BLOCK_SIZE, None), inputs[0].dtype)(*inputs)


def _attend_blockwise(*inputs: Tensor) -> Tensor:
    return create_blockwise(BLOCK_SIZE, None)(*inputs)


def _list_masked_cases(dtype: Any) -> Iterator[Case]:
    """Yield grouped heads on packed documents and on a sliding window."""
    tokens = np.arange(PROBE_LENGTH, dtype=np.int32)
    positions = Tensor(np.stack([tokens % (PROBE_LENGTH * 3 // 4), np.minimum(tokens, PROBE_LENGTH // 4)]))
    for size in MASKED_HEAD_SIZES:
        yield draw_tensors([(2, heads, PROBE_LENGTH, size) for heads in (2, 1, 1)], dtype), [positions]


MASKED_ATTENTION = FusedOperator("attention", _attend_with_mask, _attend_blockwise, _list_masked_cases, HALF_PRECISIONS)
