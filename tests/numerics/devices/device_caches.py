"""Drives the recipe's key-value caches without a model, in a process on the CANN emulator."""

from functools import partial
from itertools import groupby
from types import SimpleNamespace

import mindspore as ms
import numpy as np
from mindspore import mint

from tests.cann.traces import record
from tests.numerics.recipes.recipe_micro_batch import COMPARE_ONCE
from workers.compute.device.arrays import make_tensor
from workers.compute.device.transfer import configure_transfer
from workers.compute.operators.decoding import select_decoding
from workers.compute.operators.fused import OperatorSelector, draw_tensors
from workers.program import Context
from workers.recipes.finetune.models.backends.ascend_cache import AscendCache, LatentCache
from workers.recipes.finetune.models.config import LatentConfig

NO_ROTARY = SimpleNamespace(tables={0: []}, rotate=lambda x: x)
DEEPSEEK_V3 = LatentConfig(1536, 512, 64, 128, 128, 0.1)
SIZE = 4
STARTS = 0, 100
PROMPT_END = 120
END = 140
LEAVES_AT = 135
"""The column at which the longer sequence leaves the batch."""


def select_operators(compute, size, **options):
    """Return the operators as the recipe gets them. That of a stored job passes no options."""
    configure_transfer()
    ctx = SimpleNamespace(_hooks=SimpleNamespace(select_decoding=partial(select_decoding, OperatorSelector(compute))))
    with COMPARE_ONCE:
        return Context._select_decoding(ctx, size, 1.0, **options)


def attend_plainly(tokens, column, start, window):
    """Return one token's result, if each token is its own query, key and value."""
    seen = tokens[max(start, column + 1 - (window or END)) : column + 1]
    weights = np.exp(seen @ tokens[column])
    return weights @ seen / weights.sum()


def decode_long(window):
    """Join two prompts, and decode past a block of columns. Return the largest error, and the state's widths."""
    operators = select_operators("fp32", SIZE, cache_layout="BSH")
    tokens = np.random.default_rng(0).normal(0, 0.5, (2, END, SIZE)).astype(np.float32)
    errors = []

    def run_pass(cache, rows, count):
        cache.window = window
        cache.advance(count)
        x = make_tensor(tokens[rows, cache.begin : cache.end].reshape(-1, SIZE))
        found = cache.attend(SimpleNamespace(key=0, size=SIZE, rotary=NO_ROTARY), x, x, x).asnumpy()
        columns = range(cache.begin, cache.end)
        expected = [attend_plainly(tokens[row], column, STARTS[row], window) for row in rows for column in columns]
        errors.append(np.abs(found - expected).max())
        return cache.states[0].shape[2]

    cache, other = (AscendCache(operators, start, 4096) for start in STARTS)
    for row, each in enumerate((cache, other)):
        run_pass(each, [row], PROMPT_END - STARTS[row])
    cache.gather([other], np.arange(2))
    widths = [run_pass(cache, [0, 1], 1) for _ in range(PROMPT_END, LEAVES_AT)]
    cache.gather((), np.array([1]))
    widths += [run_pass(cache, [1], 1) for _ in range(LEAVES_AT, END)]
    return np.max(errors), [width for width, _ in groupby(widths)]


def attend_as_stored_job(rows):
    """Return the label and the workspace of attention for one token, with the heads of Qwen3-8B."""
    operators = select_operators("bf16", 128)
    operands = draw_tensors([(1, rows, 4096), (64, rows, 1024), (64, rows, 1024)], ms.bfloat16)
    hidden = mint.zeros((rows, 1, 1, 64), dtype=ms.bool_)
    with record() as trace:
        operators.attend(*operands, hidden)
    [call] = trace.calls
    return call.label, call.tiling.workspace_bytes


def list_readers(is_latent, rows=16):
    """Return the label and the workspace of each kernel with an operand as large as the keys, for a second token."""
    if is_latent:
        operators = select_operators("bf16", DEEPSEEK_V3.cache_dim, cache_layout="BSH")
        cache = LatentCache(DEEPSEEK_V3, NO_ROTARY.rotate, operators, 0, 4096)
        operands = draw_tensors([(rows, heads, size) for heads in (128, 1) for size in (512, 64)], ms.bfloat16)
        attend = partial(cache.attend_to_latent, NO_ROTARY, operands[:2], operands[2:])
    else:
        cache = AscendCache(select_operators("bf16", 128, cache_layout="BSH"), 0, 4096)
        operands = draw_tensors([(rows, 4096), (rows, 1024), (rows, 1024)], ms.bfloat16)
        attend = partial(cache.attend, SimpleNamespace(key=0, size=128, rotary=NO_ROTARY), *operands)
    cache.starts = np.zeros(rows, np.int64)
    cache.end = 130  # so that the keys are larger than the queries
    for _ in range(2):
        cache.advance(1)
        with record() as trace:
            attend()
    readers = (call for call in trace.calls if any(x.size >= cache.states[0][0].size for x in call.tensors))
    return [(call.label, call.tiling.workspace_bytes) for call in readers]
