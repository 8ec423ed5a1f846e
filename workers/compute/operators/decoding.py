"""The operators of a rollout on Ascend: attention to a key-value cache, and sampling.

Attention's operands have the layout BSH, which is (sequences, tokens, heads × size). The recipes of stored jobs may use
SBH, with the tokens first, in which CANN transposes the cache of a large batch.

Attention to the cache uses the training kernel with a mask. CANN's inference kernels may be faster, but the emulator
lacks them.

The cache grows in blocks of 64 tokens, since CANN would copy a range of a larger cache for every token. Latent
attention caches only the latent vector and the rotary key: on the emulator, one layer of DeepSeek-V3 takes 0.21 GB
instead of 16.1 GB for 64 sequences of 2,560 tokens. Growth fragments MindSpore's pool, which memory estimates omit: a
Qwen3-8B cache of 24.2 GB reserved up to 29.2 GB.

DeepSeek-V3's 576 cached values are padded to 640, because CANN would pad a copy. Adapters are not merged, because bf16
would round a small update away.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import numpy as np
from mindspore import Tensor, mint, ops

from workers.common.messages.reason import NOTHING, Reason
from workers.compute.device.arrays import convert, make_tensor
from workers.compute.operators.fused import (
    HALF_PRECISIONS,
    LONG_ROWS,
    Case,
    FusedOperator,
    Operator,
    OperatorSelector,
    draw_tensors,
)
from workers.compute.operators.fused_attention import HEAD_SIZES, MAX_HEADS, MAX_TOKENS
from workers.compute.operators.tiles import MASKED
from workers.numerics.state import Array

MAX_SEQUENCES = 2048
WHOLE_MASK_MODE = 1
PROBE_SHAPES = (3, 1, 40), (3, 1, 520), (3, 1, LONG_ROWS), (1, 40, 40), (1, 256, LONG_ROWS)
"""The sequences, queries and keys of each startup case: single tokens, and then chunks of a prompt."""
LARGE_BATCH = 128, 1, 16
"""A further case for BSH. Stored jobs keep their cases, and with them their choice of the kernel."""
LATENT_SIZES = 640, 768
"""The further head sizes that CANN takes without padding. MindSpore documents none above 512, but passes them on."""


@dataclass(frozen=True, slots=True)
class DecodingOperators:
    """What a recipe's cache needs from the rank. Jobs bundle their recipe, so the members must keep their meaning."""

    attend: Operator
    """Takes the arguments of `attend_to_cache` from `queries` on."""
    upload: Callable[[Array], Tensor]
    """Does not wait for the device."""


def attend_to_cache(layout: str, size: int, scale: float, queries: Tensor, *operands: Tensor) -> Tensor:
    """Return the weighted values.

    `operands` has the keys, the values, and flags of the keys that a query ignores: (sequences, 1, queries, keys).
    """
    keys, values, hidden = operands
    rows, _, count, length = hidden.shape
    groups = keys.shape[2] // size
    order = layout.index("B"), 2, 3, layout.index("S"), 4
    q, k, v = (x.reshape(*x.shape[:2], groups, -1, size).permute(order) for x in (queries, keys, values))
    q, k, v = (x.reshape(rows * groups, -1, size) for x in (q, k, v))
    scores = (convert(mint.bmm(q, k.transpose(1, 2))) * scale).reshape(rows, -1, count, length)
    weights = mint.softmax(scores.masked_fill(hidden, float(MASKED)), 3).reshape(rows * groups, -1, length)
    heads = mint.bmm(convert(weights, v.dtype), v).reshape(rows, -1, count, size)
    return heads.permute((0, 2, 1, 3) if layout == "BSH" else (2, 0, 1, 3)).reshape(queries.shape)


def attend_fused(layout: str, size: int, scale: float, queries: Tensor, *operands: Tensor) -> Tensor:
    """Compute `attend_to_cache` in one kernel."""
    keys, values, hidden = operands
    heads = queries.shape[2] // size
    if heads > MAX_HEADS or len(hidden) > MAX_SEQUENCES or hidden.shape[3] > MAX_TOKENS:
        return attend_to_cache(layout, size, scale, queries, *operands)
    options = {"attn_mask": hidden, "scalar_value": scale, "input_layout": layout, "sparse_mode": WHOLE_MASK_MODE}
    return ops.flash_attention_score(queries, keys, values, heads, **options)


def list_attention_cases(layout: str, size: int, dtype: Any) -> Iterator[Case]:
    """Yield grouped heads on sequences that begin at different columns, in a cache whose last columns are unused."""
    for rows, count, length in (*PROBE_SHAPES, LARGE_BATCH) if layout == "BSH" else PROBE_SHAPES:
        axes = [{"B": rows, "S": tokens, "H": heads * size} for tokens, heads in ((count, 4), (length, 2), (length, 2))]
        operands = draw_tensors([tuple(each[axis] for axis in layout) for each in axes], dtype)
        columns = np.arange(length)
        last = np.maximum(np.arange(length - count, length) - 5, 0)[:, None]
        starts = np.arange(rows).reshape(-1, 1, 1, 1) % 3 * (length // 3)
        yield [], [layout, size, size**-0.5, *operands, Tensor((columns > last) | (columns < starts))]


@cache
def _describe_attention(layout: str, size: int) -> FusedOperator:
    is_supported = size in HEAD_SIZES or (layout == "BSH" and size in LATENT_SIZES)
    limit = NOTHING if is_supported else Reason.of("fused_head_size", size=size)
    list_cases = partial(list_attention_cases, layout, size)
    return FusedOperator("cache_attention", attend_fused, attend_to_cache, list_cases, HALF_PRECISIONS, limit=limit)


def select_decoding(selector: OperatorSelector, head_size: int, scale: float, cache_layout: str) -> DecodingOperators:
    """Return the operators with which a rollout decodes on Ascend, for this head size and cache layout."""
    attend = selector.select(_describe_attention(cache_layout, head_size))
    return DecodingOperators(partial(attend, cache_layout, head_size, scale), make_tensor)


def sample_logits(logits: Tensor, bucket_noise: Tensor, token_noise: Tensor) -> Tensor:
    """Compute `sample_partition` of workers/rollouts/sampler.py on the device, from float32 logits."""
    count, width = token_noise.shape
    padded = mint.nn.functional.pad(logits, (0, width * width - logits.shape[1]), value=float(MASKED))
    padded = padded.reshape(-1, width, width)
    masses = mint.logsumexp(padded, 2)
    totals = mint.logsumexp(masses, 1, True)
    means = mint.sum(mint.exp(logits - totals) * logits, 1, True)
    buckets = mint.argmax(masses + bucket_noise, 1, True)
    rows = buckets if len(logits) == 1 else buckets + mint.arange(0, count * width, width).reshape(-1, 1)
    candidates = mint.index_select(padded.reshape(-1, width), 0, rows.reshape(-1))
    offsets = mint.argmax(candidates + token_noise, 1, True)
    columns = convert(buckets * width + offsets), mint.gather(candidates, 1, offsets), totals, means
    return mint.cat([mint.broadcast_to(each, (count, 1)) for each in columns]).reshape(4, count)
