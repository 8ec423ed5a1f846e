"""Causal attention with Ascend's FlashAttention kernel: on packed documents, or with a mask for each pair of tokens.

The limits are those of MindSpore's `flash_attention_score`, which are tighter than CANN's.

In the deterministic mode, CANN selects a kernel for each call, by these rules for 16-bit types (`op_host` of
`flash_attention_score` and `flash_attention_score_grad` in gitcode.com/cann/ops-transformer):

- Forward: SameAB for several heads and either a document above 5,120 tokens, or 8,192 tokens in at least four
  documents, one of at least 512. VarLen for other calls.
- Gradient: S1s2Bn2 for documents below 1,024 tokens. For a longer one, BasicDet without a sliding window and with a
  head size up to 128, and otherwise SameAb.

The startup comparison has a case for each kernel that the job's `max_length` can reach. The cases have the job's head
size, but at most four heads. No rule needs more, so the comparison stays cheap and does not depend on the layout.

A layer with a window is compared with and without one, because a call whose documents all fit the window is plainly
causal. CANN documents windows for packed documents, but MindSpore does not. With a mask, the forward pass has further
kernels for special sizes, which are not compared.
"""

from collections.abc import Iterator, Sequence
from functools import cache, lru_cache, partial
from itertools import pairwise, product
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Tensor, mint, nn, ops

from workers.common.errors import ProgramError
from workers.common.messages.reason import NOTHING, Reason
from workers.compute.device.arrays import convert, make_tensor
from workers.compute.operators.attention import BlockwiseAttention, check_shapes, create_blockwise, find_hidden_keys
from workers.compute.operators.fused import HALF_PRECISIONS, Case, FusedOperator, OperatorSelector, draw_tensors
from workers.compute.operators.tiles import TiledOperator, check_tile_size, count_up

BLOCK_SIZE = 256
PROBE_LENGTH = 520
MIN_PROBE_LENGTH = 64
LONG_DOCUMENT = 1024
"""From this length, CANN computes the gradient with other kernels, as the module's docstring lists."""
LONG_PROBE_LENGTH = 1376
"""Its first document, of three quarters, is long."""
LARGE_CALL_DOCUMENT = 512
LARGE_CALL_COPIES = 16
"""With a document of that length among 8,192 tokens, CANN computes the forward pass with another kernel."""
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

    def __init__(
        self, head_size: int, scale: float | None, window: int | None, dtype: Any = None, max_length: int = MAX_TOKENS
    ) -> None:
        super().__init__()
        self.head_size = head_size
        self.window = window
        self.fused_dtype = dtype
        self.max_length = max_length
        self.portable = create_blockwise(BLOCK_SIZE, scale)

    def construct(self, queries: Tensor, keys: Tensor, values: Tensor, ends: Sequence[int]) -> Tensor:
        """Return the weighted values for each query."""
        ends = tuple(map(int, ends))
        shapes = queries.shape, keys.shape, values.shape
        _check_documents(*shapes, ends, self.head_size)
        samples, length, heads, size = shapes[0]
        is_within_limits = heads <= MAX_HEADS and length <= self.max_length and ends[-1] <= MAX_TOKENS
        if self.fused_dtype is None or not is_within_limits:
            positions = _upload_positions(ends, self.window).reshape(samples, length)
            return _swap_axes(self.portable(*map(_swap_axes, (queries, keys, values)), positions))
        inputs = [convert(x, self.fused_dtype).reshape(ends[-1], -1, size) for x in (queries, keys, values)]
        out = self._attend_in_groups(inputs, ends, self.portable.get_scale(queries))
        return convert(out, values.dtype).reshape(shapes[0])

    def _attend_in_groups(self, inputs: Sequence[Tensor], ends: tuple[int, ...], scale: float) -> Tensor:
        if len(ends) <= MAX_DOCUMENTS:
            return self._attend(inputs, ends, scale)
        middle = len(ends) // 2
        boundary = ends[middle - 1]
        first, second = zip(*(x.split([boundary, ends[-1] - boundary], dim=0) for x in inputs), strict=True)
        halves = (first, ends[:middle]), (second, tuple(end - boundary for end in ends[middle:]))
        return ops.concat([self._attend_in_groups(*half, scale) for half in halves])

    def _attend(self, inputs: Sequence[Tensor], ends: tuple[int, ...], scale: float) -> Tensor:
        band = {"sparse_mode": CAUSAL_MODE}
        if self.window and self.window < max(end - begin for begin, end in pairwise((0, *ends))):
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
    selector: OperatorSelector, head_size: int, scale: float | None, window: int | None, max_length: int | None = None
) -> PackedAttention:
    """Return the cell of `Context.PackedAttention`, which uses the fused kernel if the selector accepts it."""
    check_tile_size("head_size", head_size)
    if window is not None:
        check_tile_size("window", window)
    max_length = MAX_TOKENS if max_length is None else max_length
    check_tile_size("max_length", max_length)
    is_fused = selector.accepts(_describe_packed(head_size, window is not None, int(max_length)))
    return PackedAttention(head_size, scale, window, selector.dtype if is_fused else None, max_length)


def create_attention(selector: OperatorSelector, block_size: int, scale: float | None) -> nn.Cell:
    """Return the cell of `Context.BlockwiseAttention`: fused if the selector accepts that, and otherwise portable."""
    portable = create_blockwise(block_size, scale)
    return MaskedAttention(portable, selector.dtype) if selector.accepts(MASKED_ATTENTION) else portable


@lru_cache(maxsize=8)  # the layers of a micro-batch have the same arguments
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
def _describe_packed(head_size: int, has_window: bool, max_length: int) -> FusedOperator:
    """Return one comparison for all of CANN's kernels that these settings can select. None depends on the layout."""
    list_cases = partial(_list_packed_cases, head_size, has_window, max_length)
    limit = NOTHING if head_size in HEAD_SIZES else Reason.of("fused_head_size", size=head_size)
    return FusedOperator("attention", _attend_packed, _attend_portably, list_cases, HALF_PRECISIONS, limit=limit)


def _list_packed_cases(head_size: int, has_window: bool, max_length: int, dtype: Any) -> Iterator[Case]:
    """Yield grouped heads on documents of several lengths. A call whose documents fit the window does not use it."""
    lengths = [max(MIN_PROBE_LENGTH, min(max_length, PROBE_LENGTH))]
    if max_length >= LONG_DOCUMENT:
        lengths.append(LONG_PROBE_LENGTH)
    bands = (False, True) if has_window else (False,)
    for length, is_band in product(lengths, bands):
        inputs = draw_tensors([(1, length, heads, head_size) for heads in (4, 2, 2)], dtype)
        yield inputs, [(length * 3 // 4, length * 3 // 4 + 1, length), length // 4 if is_band else None]
    if max_length >= LARGE_CALL_DOCUMENT:
        inputs = draw_tensors([(1, PROBE_LENGTH, heads, head_size) for heads in (2, 1, 1)], dtype)
        for is_band in bands:
            window = PROBE_LENGTH // 4 if is_band else None
            yield [], [*inputs, (LARGE_CALL_DOCUMENT, PROBE_LENGTH), window, LARGE_CALL_COPIES]


def _attend_packed(q: Tensor, k: Tensor, v: Tensor, ends: Sequence[int], window: int | None, copies: int = 1) -> Any:
    """With `copies` of the sample, return their smallest and largest results. The host then handles only one."""
    attend = PackedAttention(q.shape[3], None, window, q.dtype)
    if copies == 1:
        return attend(q, k, v, ends)
    all_ends = [copy * ends[-1] + end for copy in range(copies) for end in ends]
    out = attend(*(ops.concat([x] * copies) for x in (q, k, v)), all_ends)
    return mint.amin(out, 0, True), mint.amax(out, 0, True)


def _attend_portably(q: Tensor, k: Tensor, v: Tensor, ends: Sequence[int], window: int | None, copies: int = 1) -> Any:
    out = PackedAttention(q.shape[3], None, window)(q, k, v, ends)
    return out if copies == 1 else (out, out)


def _attend_with_mask(*inputs: Tensor) -> Tensor:
    return MaskedAttention(create_blockwise(BLOCK_SIZE, None), inputs[0].dtype)(*inputs)


def _attend_blockwise(*inputs: Tensor) -> Tensor:
    return create_blockwise(BLOCK_SIZE, None)(*inputs)


def _list_masked_cases(dtype: Any) -> Iterator[Case]:
    """Yield grouped heads on packed documents and on a sliding window, and then on a long sample."""
    tokens = np.arange(PROBE_LENGTH, dtype=np.int32)
    positions = Tensor(np.stack([tokens % (PROBE_LENGTH * 3 // 4), np.minimum(tokens, PROBE_LENGTH // 4)]))
    for size in MASKED_HEAD_SIZES:
        yield draw_tensors([(2, heads, PROBE_LENGTH, size) for heads in (2, 1, 1)], dtype), [positions]
    length = LONG_DOCUMENT + 16
    inputs = draw_tensors([(1, heads, length, MASKED_HEAD_SIZES[0]) for heads in (2, 1, 1)], dtype)
    yield inputs, [Tensor(np.arange(length, dtype=np.int32)[None])]


MASKED_ATTENTION = FusedOperator("attention", _attend_with_mask, _attend_blockwise, _list_masked_cases, HALF_PRECISIONS)
