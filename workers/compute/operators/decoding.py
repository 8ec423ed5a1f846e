"""The operators of a rollout on Ascend: attention to a key-value cache, and sampling.

Attention's operands have the shape (tokens, sequences, heads × size). Any range of tokens is then contiguous, so CANN
copies no cache. The limits are those of MindSpore's `flash_attention_score`, which are tighter than CANN's.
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


@dataclass(frozen=True, slots=True)
class DecodingOperators:
    """What a recipe's cache needs from the rank. Jobs bundle their recipe, so the members must keep their meaning."""

    attend: Operator
    """Takes the arguments of `attend_to_cache` from `queries` on."""
    upload: Callable[[Array], Tensor]
    """Does not wait for the device."""


def attend_to_cache(size: int, scale: float, queries: Tensor, keys: Tensor, values: Tensor, hidden: Tensor) -> Tensor:
    """Return the weighted values. `hidden` flags the keys that a query ignores: (sequences, 1, queries, keys)."""
    count, rows, _ = queries.shape
    groups = keys.shape[2] // size
    q, k, v = (x.reshape(len(x), rows, groups, -1, size).permute(1, 2, 3, 0, 4) for x in (queries, keys, values))
    q, k, v = (x.reshape(rows * groups, -1, size) for x in (q, k, v))
    scores = (convert(mint.bmm(q, k.transpose(1, 2))) * scale).reshape(rows, -1, count, len(keys))
    weights = mint.softmax(scores.masked_fill(hidden, float(MASKED)), 3).reshape(rows * groups, -1, len(keys))
    heads = mint.bmm(convert(weights, v.dtype), v)
    return heads.reshape(rows, -1, count, size).permute(2, 0, 1, 3).reshape(queries.shape)


def attend_fused(size: int, scale: float, queries: Tensor, keys: Tensor, values: Tensor, hidden: Tensor) -> Tensor:
    """Compute `attend_to_cache` in one kernel."""
    heads = queries.shape[2] // size
    if heads > MAX_HEADS or queries.shape[1] > MAX_SEQUENCES or len(keys) > MAX_TOKENS:
        return attend_to_cache(size, scale, queries, keys, values, hidden)
    options = {"attn_mask": hidden, "scalar_value": scale, "input_layout": "SBH", "sparse_mode": WHOLE_MASK_MODE}
    return ops.flash_attention_score(queries, keys, values, heads, **options)


def list_attention_cases(size: int, dtype: Any) -> Iterator[Case]:
    """Yield grouped heads on sequences that begin at different columns, in a cache whose last columns are unused."""
    for rows, count, length in PROBE_SHAPES:
        shapes = [(tokens, rows, heads * size) for tokens, heads in ((count, 4), (length, 2), (length, 2))]
        columns = np.arange(length)
        last = np.maximum(np.arange(length - count, length) - 5, 0)[:, None]
        starts = np.arange(rows).reshape(-1, 1, 1, 1) * (length // 3)
        yield [], [size, size**-0.5, *draw_tensors(shapes, dtype), Tensor((columns > last) | (columns < starts))]


@cache
def _describe_attention(size: int) -> FusedOperator:
    limit = NOTHING if size in HEAD_SIZES else Reason.of("fused_head_size", size=size)
    list_cases = partial(list_attention_cases, size)
    return FusedOperator("cache_attention", attend_fused, attend_to_cache, list_cases, HALF_PRECISIONS, limit=limit)


def select_decoding(selector: OperatorSelector, head_size: int, scale: float) -> DecodingOperators:
    """See Context._select_decoding."""
    return DecodingOperators(partial(selector.select(_describe_attention(head_size)), head_size, scale), make_tensor)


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
