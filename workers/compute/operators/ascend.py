"""The table of Ascend's fused kernels for dense layers, each with its portable code and its startup cases."""

from collections.abc import Iterator
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn, ops

from workers.compute.operators.attention import BlockwiseAttention, check_shapes, find_hidden_keys
from workers.compute.operators.fused import (
    HALF_PRECISIONS,
    TOLERANCES,
    Case,
    FusedOperator,
    Operator,
    OperatorSelector,
    draw_tensors,
)
from workers.compute.operators.tiles import convert

HEAD_SIZES = 64, 128, 256
MAX_FUSED_LENGTH = 8192
"""The fused attention saves a mask of one byte for each pair of tokens."""
PROBE_LENGTH = 520


class FusedAttention(nn.Cell):  # type: ignore[misc]
    """Computes what `portable` does in one kernel, for the head sizes that the comparison covers."""

    def __init__(self, portable: BlockwiseAttention, dtype: Any) -> None:
        super().__init__()
        self.portable = portable
        self.dtype = dtype

    def construct(self, queries: Tensor, keys: Tensor, values: Tensor, positions: Tensor) -> Tensor:
        """Return the weighted values for each query."""
        check_shapes(queries.shape, keys.shape, values.shape, positions.shape)
        _, heads, length, size = queries.shape
        if size not in HEAD_SIZES or values.shape[3] != size or length > MAX_FUSED_LENGTH:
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


def fused_rms_norm(x: Tensor, weight: Tensor, eps: float) -> Tensor:
    """Normalize each row in float32."""
    return ops.rms_norm(x.to(ms.float32), weight.to(ms.float32), eps)[0]


def create_attention(selector: OperatorSelector, block_size: int, scale: float | None) -> nn.Cell:
    """See Context.BlockwiseAttention."""
    portable = BlockwiseAttention(block_size, scale)
    return FusedAttention(portable, selector.dtype) if selector.accepts(ATTENTION) else portable


def select_rms_norm(selector: OperatorSelector, portable: Operator) -> Operator:
    """See Context.select_rms_norm."""
    operator = FusedOperator("rms_norm", fused_rms_norm, portable, _list_norm_cases, tolerance=TOLERANCES["fp32"])
    return selector.select(operator)


def _attend_fused(*inputs: Tensor) -> Tensor:
    return FusedAttention(BlockwiseAttention(256, None), inputs[0].dtype)(*inputs)


def _attend_portably(*inputs: Tensor) -> Tensor:
    return BlockwiseAttention(256, None)(*inputs)


def _list_attention_cases(dtype: Any) -> Iterator[Case]:
    """Yield grouped heads on packed documents and on a sliding window."""
    tokens = np.arange(PROBE_LENGTH, dtype=np.int32)
    positions = Tensor(np.stack([tokens % (PROBE_LENGTH * 3 // 4), np.minimum(tokens, PROBE_LENGTH // 4)]))
    for size in HEAD_SIZES:
        yield draw_tensors([(2, heads, PROBE_LENGTH, size) for heads in (4, 2, 2)], dtype), [positions]


def _list_norm_cases(dtype: Any) -> Iterator[Case]:
    for width, eps in (128, 0.1), (1000, 1e-6):
        yield draw_tensors([(PROBE_LENGTH, width), (width,)]), [eps]


ATTENTION = FusedOperator("attention", _attend_fused, _attend_portably, _list_attention_cases, HALF_PRECISIONS)
