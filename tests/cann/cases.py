"""Plain MindSpore programs that together launch every kernel of the emulator.

Each runs with its gradient, and must agree with MindSpore's CPU kernels or with a formula that the CPU computes.
`python -m tests.cann.cases FILE` saves the CPU's results.
"""

import gc
import pickle
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import mindspore as ms
import numpy as np
from mindspore import Tensor, mint, nn, ops
from mindspore.mint.nn import functional
from mindspore.ops import auto_generate as generated

from tests.cann.comparisons import case, draw, evaluate, forward
from tests.cann.training import TRAINING


def draw_integers(end, *shape, dtype=np.int64):
    return np.random.default_rng(end).integers(0, end, shape).astype(dtype)


def apply_each(*functions):
    return lambda *inputs: [function(*inputs) for function in functions]


ROWS = 5, 7
CUBE = 3, 5, 7
IMAGES = 2, 4, 7, 9
POSITIVE = np.random.default_rng(0).uniform(0.5, 2, ROWS).astype(np.float32)
COUNTS = draw_integers(9, *ROWS) - 4
DIVISORS = draw_integers(3, 7) + 2
FLAGS = draw_integers(2, *ROWS, dtype=bool)
LABELS = np.array([3, 0, -100, 6, 3])
PICKED = np.array([4, 0, 4, 2])
SPECIAL = np.array([1, np.inf, -np.inf, np.nan], np.float32)


def update_in_place(x, y):
    x = x.clone()
    x.add_(y, alpha=2).sub_(y * y).mul_(y).div_(y + 1).add_(2).sub_(0.5).mul_(3).div_(7)
    return x


def fill(x, flags):
    filled = x.clone().masked_fill_(flags, 2.0), x.clone().masked_fill_(flags, x[0, 0])
    return *filled, x.clone().fill_(3.0), x.clone().fill_(x[0, 0]), x.clone().zero_(), mint.ones_like(x)


def fill_by_formula(x, flags):
    zeros = x * 0
    return ops.where(flags, zeros + 2, x), ops.where(flags, x[0, 0], x), zeros + 3, zeros + x[0, 0], zeros, zeros + 1


ARITHMETIC = {
    "signs": case(apply_each(ops.abs, ops.neg, ops.sign, ops.floor, ops.ceil, ops.round), ROWS),
    "exponentials": case(apply_each(ops.exp, ops.expm1, ops.sin, ops.cos, ops.tanh, ops.erf), ROWS),
    "roots": case(apply_each(ops.log, ops.log1p, ops.sqrt, ops.rsqrt, ops.reciprocal, ops.square), POSITIVE),
    "binary logarithm": case(mint.log2, POSITIVE, formula=ops.log2),
    "broadcasting": case(apply_each(ops.add, ops.sub, ops.mul, ops.div, ops.maximum, ops.minimum), (3, 1, 7), POSITIVE),
    "scalars": case(lambda x: (x + 2, x - 0.5, x * 3, x / 7, x**3, 1 - x, mint.pow(2.0, x)), ROWS),
    "promotion": forward(lambda x, n: (x * n, n + 0.5, n / 2, mint.add(x, n, alpha=2)), ROWS, COUNTS),
    "powers": case(ops.pow, POSITIVE, (7,)),
    "integer division": forward(
        lambda n, d: (
            n // d,
            n // 3,
            n % d,
            n % 3,
            mint.div(n, d, rounding_mode="trunc"),
            mint.div(n, 3, rounding_mode="floor"),
            mint.floor_divide(n, 3),
        ),
        COUNTS,
        DIVISORS,
        formula=lambda n, d: (n // d, n // 3, n % d, n % 3, ops.truncate_div(n, d), n // 3, n // 3),
    ),
    "integer primitives": forward(
        apply_each(ops.FloorMod(), ops.RightShift(), ops.BitwiseAnd(), ops.BitwiseOr(), ops.BitwiseXor()),
        COUNTS,
        DIVISORS,
    ),
    "bits": forward(
        lambda n, d: (
            [mint.bitwise_not(n)]
            + [f(n, other) for f in (mint.bitwise_and, mint.bitwise_or, mint.bitwise_xor) for other in (d, 5)]
        ),
        COUNTS,
        DIVISORS,
        formula=lambda n, d: (
            [-1 - n]
            + [f(n, other) for f in (ops.BitwiseAnd(), ops.BitwiseOr(), ops.BitwiseXor()) for other in (d, d * 0 + 5)]
        ),
    ),
    "comparisons": forward(
        lambda n, d: (
            [f(n, other) for f in (mint.eq, mint.ne, mint.lt, mint.le, mint.gt, mint.ge) for other in (d, 2)]
            + [n == 2, n != 2, n < 2, n >= 2]
        ),
        COUNTS,
        DIVISORS,
    ),
    "logic": forward(
        lambda a, b: (ops.logical_and(a, b), ops.logical_or(a, b), ops.logical_xor(a, b), ops.logical_not(a)),
        FLAGS,
        FLAGS[0],
    ),
    "non-finite values": forward(
        apply_each(ops.isfinite, ops.isinf, ops.isnan, lambda x: ops.nan_to_num(x, 2.0, 3.0, 4.0)), SPECIAL
    ),
    "overflow": forward(
        lambda x, y: [ops.operations.nn_ops.AllFinite()((first * 1, y * 1)) for first in (x, y)],
        SPECIAL,
        ROWS,
        formula=lambda x, y: [~ops.isfinite(first).all() for first in (x, y)],
    ),
    "in place": forward(
        update_in_place, ROWS, POSITIVE, formula=lambda x, y: ((x + 2 * y - y * y) * y / (y + 1) + 1.5) * 3 / 7
    ),
    "fills": forward(fill, ROWS, FLAGS, formula=fill_by_formula),
    "three operands": case(
        lambda x, y, z: (
            generated.addcmul_ext_op(x, y, z, 2),
            generated.addcdiv_ext_op(x, y, z, 2),
            ops.Addcmul()(x, y, z, Tensor(3.0)),
            mint.lerp(x, y, z),
        ),
        ROWS,
        (7,),
        POSITIVE,
        formula=lambda x, y, z: (x + 2 * y * z, x + 2 * y / z, x + 3 * y * z, x + z * (y - x)),
    ),
    "clamps": case(
        lambda x, y: (mint.clamp(x, -0.5, 0.3), mint.clamp(x, -y, y), mint.clamp(x, 0.1)),
        ROWS,
        POSITIVE,
        formula=lambda x, y: (ops.clamp(x, -0.5, 0.3), ops.minimum(ops.maximum(x, -y), y), ops.maximum(x, 0.1)),
    ),
    "selection": case(lambda x, y, flags: (ops.where(flags, x, y), ops.masked_fill(x, flags, 2.0)), ROWS, ROWS, FLAGS),
    "casts": forward(lambda x: ((x * 9).to(ms.int32), x.to(ms.float16), x.to(ms.bfloat16), x.to(ms.bool_)), ROWS),
}

ACTIVATIONS = {
    "activations": case(
        apply_each(ops.relu, ops.sigmoid, ops.silu, ops.GeLU(), ops.elu, ops.hardswish, ops.Softplus()), ROWS
    ),
    "activations with parameters": case(
        lambda x: (
            functional.gelu(x),
            functional.gelu(x, approximate="tanh"),
            functional.softplus(x, 2, 20),
            functional.leaky_relu(x, 0.1),
            functional.logsigmoid(x),
            functional.elu(x),
        ),
        ROWS,
        formula=lambda x: (
            x * (1 + ops.erf(x / 2**0.5)) / 2,
            ops.GeLU()(x),
            ops.log1p(ops.exp(2 * x)) / 2,
            ops.maximum(x, 0.1 * x),
            -ops.log1p(ops.exp(-x)),
            ops.elu(x),
        ),
    ),
    "softmax": case(lambda x: (ops.softmax(x, 1), ops.log_softmax(x, -1)), CUBE),
    "SwiGLU": case(
        lambda x: (ops.swiglu(x, -1), ops.swiglu(x, 0)),
        (6, 10),
        formula=lambda x: (ops.silu(x[:, :5]) * x[:, 5:], ops.silu(x[:3]) * x[3:]),
        dtype="bfloat16",
    ),
}

REDUCTIONS = {
    "sums": case(
        lambda x: (x.sum(), x.sum((0, 2), keepdims=True), x.mean(1), ops.cumsum(x, 1), mint.cumsum(x, 0)),
        CUBE,
        formula=lambda x: (x.sum(), x.sum((0, 2), keepdims=True), x.mean(1), ops.cumsum(x, 1), ops.cumsum(x, 0)),
    ),
    "products": case(
        lambda x: (mint.prod(x), mint.prod(x, 1)), POSITIVE, formula=lambda x: (ops.prod(x), ops.prod(x, 1))
    ),
    "extrema": case(lambda x: (ops.amax(x, 1), ops.amin(x, (0, 2)), ops.max(x, 1), ops.min(x, 2, True)), CUBE),
    "whole extrema": case(apply_each(mint.max, mint.min), ROWS, formula=apply_each(ops.amax, ops.amin)),
    "positions": forward(
        lambda x: (mint.argmax(x, 1), mint.argmin(x, 0), ops.Argmax(1)(x)),
        CUBE,
        formula=lambda x: (ops.argmax(x, 1), ops.argmin(x, 0), ops.argmax(x, 1)),
    ),
    "truth": forward(lambda flags: (flags[:2].all(0), flags[:2].any(0), flags.any(), flags.sum()), FLAGS),
    "norms": case(
        lambda x: (mint.logsumexp(x, 1), mint.norm(x, 2.0, 1), mint.linalg.vector_norm(x, 1, 0)),
        ROWS,
        formula=lambda x: (x.exp().sum(1).log(), (x * x).sum(1).sqrt(), x.abs().sum(0)),
    ),
    "variance": case(lambda x: mint.var(x, 1), ROWS, formula=lambda x: x.var(1, 1)),
    "sorting": case(
        lambda x: (mint.sort(x, dim=0, descending=True), mint.topk(x, 3, 1, False), ops.sort(x), ops.topk(x, 2)),
        ROWS,
        formula=lambda x: (ops.sort(x, 0, True), ops.topk(x, 3, 1, False), ops.sort(x), ops.topk(x, 2)),
    ),
    "stable sorting": forward(
        lambda n: [mint.sort(n, dim=1, descending=descending, stable=True)[1] for descending in (False, True)],
        COUNTS,
        formula=lambda n: [np.argsort(sign * COUNTS, 1, "stable") for sign in (1, -1)],
    ),
    "counting": forward(
        lambda n: (
            mint.histc(n.to(ms.int32), 5, 0, 5),
            mint.bincount(n, minlength=6),
            mint.searchsorted(mint.arange(5), n),
        ),
        PICKED,
        formula=lambda n: ([1, 0, 1, 0, 2], [1, 0, 1, 0, 2, 0], PICKED),
    ),
}


def assign_slices(x, y):
    x = x * 1
    x[1:, ::2] = y
    return x


LAYOUT = {
    "views": case(
        lambda x: x.transpose(2, 0, 1)[1:, ::2] * x[1, 2, 2],
        CUBE,
        formula=lambda x: ops.gather(x.transpose(2, 0, 1)[1:], Tensor([0, 2]), 1) * x.flatten()[51],
    ),
    "copies": case(
        lambda x: (ops.tile(x, (2, 1, 3)), ops.cat((x, x[:2])), ops.stack((x, -x), 1), ops.unstack(x, 1)), ROWS
    ),
    "rearrangements": case(
        lambda x: (mint.flip(x, (0, 2)), mint.roll(x, 2, 1), mint.tril(x, -1), mint.triu(x, 2), mint.stack((x, -x), 2)),
        CUBE,
        formula=lambda x: (
            ops.flip(x, (0, 2)),
            ops.cat((x[:, 3:], x[:, :3]), 1),
            ops.tril(x, -1),
            ops.triu(x, 2),
            ops.stack((x, -x), 2),
        ),
    ),
    "repetition": case(
        lambda x, n: (mint.repeat_interleave(x, 2, 0), mint.repeat_interleave(x, n, 1)),
        ROWS,
        DIVISORS,
        formula=lambda x, n: (
            x[Tensor(np.arange(10) // 2)],
            ops.gather(x, Tensor(np.repeat(np.arange(7), DIVISORS)), 1),
        ),
        has_gradient=False,
    ),
    "padding": case(
        lambda x: (functional.pad(x, (1, 2, -1, 3), value=2.0), ops.pad(x, (2, 1))),
        ROWS,
        formula=lambda x: (ops.pad(x[1:], (1, 2, 0, 3), value=2.0), ops.pad(x, (2, 1))),
    ),
    "slices": case(
        lambda x: (
            ops.strided_slice(x, (0, 1, 1), (3, 5, 2), (2, 3, 1), shrink_axis_mask=4),
            ops.slice(x, (1, 0, 2), (2, 3, 4)),
        ),
        CUBE,
    ),
    "assignment to slices": case(assign_slices, ROWS, (4, 4)),
    "creation": forward(
        lambda n: (
            mint.arange(1, 9, 3),
            ops.arange(0.0, 2, 0.5),
            mint.eye(3, 4),
            functional.one_hot(n, 6),
            ops.fill(ms.float32, (2,), 3),
        ),
        PICKED,
        formula=lambda n: ([1, 4, 7], [0, 0.5, 1, 1.5], np.eye(3, 4), np.eye(6)[PICKED], [3, 3]),
    ),
    "constants": forward(
        apply_each(ops.ZerosLike(), ops.OnesLike(), ops.Identity(), lambda x: ops.addn([x, x, x])), ROWS
    ),
}

ELEMENTS = np.argsort(POSITIVE, 1)[:, :3]
COORDINATES = np.array([[0, 1], [2, 4], [1, 1]])


def put_rows(x, index, rows):
    replaced = x.clone()
    replaced[index[1:]] = rows[1:]
    return replaced, x.clone().index_copy_(0, index[1:], rows[1:]), x.clone().index_put_([index], rows, True)


def put_rows_by_formula(x, index, rows):
    replaced = ops.tensor_scatter_update(x, index[1:, None], rows[1:])
    return replaced, replaced, ops.tensor_scatter_add(x, index[:, None], rows)


def scatter(x, index, source):
    copies = mint.scatter(x, 1, index, source), mint.scatter(x, 1, index, 2.0), mint.scatter_add(x, 1, index, source)
    return *copies, x.clone().scatter_(1, index, source), x.clone().scatter_(1, index, 2.0)


def scatter_by_formula(x, index, source):
    replaced = [ops.tensor_scatter_elements(x, index, values, 1) for values in (source, source * 0 + 2)]
    return *replaced, ops.tensor_scatter_elements(x, index, source, 1, "add"), *replaced


INDEXING = {
    "rows": case(
        lambda x, index: (
            ops.gather(x, index, 1),
            mint.index_select(x, 1, index),
            functional.embedding(index, x),
            x[index],
        ),
        ROWS,
        PICKED,
        formula=lambda x, index: [ops.gather(x, index, axis) for axis in (1, 1, 0, 0)],
    ),
    "elements": case(lambda x, index: ops.gather_elements(x, 1, index), ROWS, ELEMENTS),
    "scatters": forward(scatter, ROWS, ELEMENTS, (5, 3), formula=scatter_by_formula),
    "sums into rows": case(
        lambda x, index, rows: (mint.index_add(x, 0, index, rows, alpha=2), ops.unsorted_segment_sum(rows, index, 6)),
        ROWS,
        PICKED,
        (4, 7),
        formula=lambda x, index, rows: [
            x + 2 * ops.unsorted_segment_sum(rows, index, 5),
            ops.unsorted_segment_sum(rows, index, 6),
        ],
    ),
    "sums into a parameter": forward(
        lambda x, index, rows: ops.index_add(ms.Parameter(x * 1), index, rows, 0), ROWS, PICKED.astype(np.int32), (4, 7)
    ),
    "assignment to rows": forward(put_rows, ROWS, PICKED, (4, 7), formula=put_rows_by_formula),
    "coordinates": case(
        lambda x, at, rows: (
            ops.gather_nd(x, at),
            ops.scatter_nd(at, rows, CUBE),
            ops.tensor_scatter_update(x, at, rows),
        ),
        CUBE,
        COORDINATES,
        (3, 7),
    ),
    "shapes that depend on data": forward(
        lambda x, flags: (mint.nonzero(flags), mint.nonzero(flags, as_tuple=True), ops.masked_select(x, flags)),
        ROWS,
        FLAGS,
        formula=lambda x, flags: (np.argwhere(FLAGS), np.nonzero(FLAGS), ops.masked_select(x, flags)),
    ),
}


def solve_by_formula(right, matrix):
    return ops.matmul(ops.inverse(ops.tril(matrix, -1) + ops.eye(5)), right), ops.matmul(
        ops.inverse(ops.triu(matrix).T), right
    )


def run_lstm(x):
    cell = nn.LSTM(5, 2).set_train()
    for seed, weight in enumerate(cell.trainable_params()):
        weight.set_data(Tensor(draw(weight.shape, seed)))
    return cell(x.to(ms.float32))


def apply_dense(x, weight, bias):
    return ops.bias_add(ops.matmul(x, weight), bias)


PRODUCTS = {
    "products of matrices": case(
        lambda x, y: (
            mint.matmul(x, y),
            mint.mm(x[0], y),
            ops.MatMul(True, True)(y, x[1]),
            mint.bmm(x, x.swapaxes(1, 2)),
        ),
        CUBE,
        (7, 3),
        formula=lambda x, y: (x @ y, x[0] @ y, y.T @ x[1].T, x @ x.swapaxes(1, 2)),
        dtype="bfloat16",
    ),
    "sums with products": case(
        lambda base, x, y: (
            mint.addmm(base, x[0], y[0], beta=2, alpha=3),
            mint.baddbmm(base, x, y, beta=0.5, alpha=-1),
        ),
        (5, 2),
        CUBE,
        (3, 7, 2),
        formula=lambda base, x, y: (2 * base + 3 * x[0] @ y[0], 0.5 * base - x @ y),
    ),
    "bias": case(ops.bias_add, IMAGES, (4,)),
    "automatic mixed precision": forward(
        lambda *operands: ms.amp.auto_mixed_precision(apply_dense, "auto", ms.bfloat16)(*operands),
        ROWS,
        (7, 3),
        (3,),
        formula=apply_dense,
        tolerance=1e-2,
    ),
    "LSTM": case(run_lstm, (4, 3, 5), dtype="float16"),
    "triangular systems": case(
        lambda right, matrix: (
            mint.triangular_solve(right, matrix, False, False, True)[0],
            mint.triangular_solve(right, matrix, True, True, False)[0],
        ),
        ROWS,
        POSITIVE[:, :5],
        formula=solve_by_formula,
    ),
}

GROUP_ENDS = [2, 2, 7]
CHOICES = np.argsort(POSITIVE, 1)[:, :2].astype(np.int32)
ORDER = np.argsort(CHOICES, None, "stable")


def multiply_groups_by_formula(x, weights):
    return ops.cat([x[:2] @ weights[0], x[2:] @ weights[2]])


def route(tokens, probabilities, choices):
    rows, positions = ops.moe_token_permute(tokens, choices)
    return rows, positions, ops.moe_token_unpermute(rows * rows, positions, probabilities)


def route_by_formula(tokens, probabilities, choices):
    return ops.gather(tokens, Tensor(ORDER // 2), 0), np.argsort(ORDER), tokens * tokens * probabilities.sum(1)[:, None]


EXPERTS = {
    "grouped products": case(
        lambda x, weights: generated.gmm_op([x * 1], [weights], None, GROUP_ENDS, 0, 0)[0],
        (7, 5),
        (3, 5, 3),
        formula=multiply_groups_by_formula,
        dtype="bfloat16",
    ),
    "grouped products by lengths": forward(
        lambda x, weights: generated.grouped_matmul_v4(
            [x], [weights.swapaxes(1, 2)], group_list=Tensor([2, 0, 5]), split_item=3, group_type=0, group_list_type=1
        ),
        (7, 5),
        (3, 3, 5),
        formula=lambda x, weights: multiply_groups_by_formula(x, weights.swapaxes(1, 2)),
    ),
    "grouped products along the inner axis": forward(
        lambda x, y: generated.grouped_matmul_v4(
            [(x * 1).T], [y], group_list=Tensor(GROUP_ENDS), split_item=3, group_type=2
        ),
        (7, 5),
        (7, 3),
        formula=lambda x, y: ops.stack([x[:2].T @ y[:2], ops.zeros((5, 3)), x[2:].T @ y[2:]]),
    ),
    "lists of products": forward(
        lambda x, y, bias: generated.grouped_matmul([x, y], [y, x], [bias[:5], bias], split_item=0, group_type=-1),
        ROWS,
        (7, 5),
        (7,),
        formula=lambda x, y, bias: (x @ y + bias[:5], y @ x + bias),
    ),
    "token routing": case(route, ROWS, (5, 2), CHOICES, formula=route_by_formula, dtype="bfloat16"),
}

COMPRESSED_MASK = ~np.tri(2048, dtype=bool)
SCALE = 0.3


def hide_outside(queries, keys, before, after, offset=0):
    return ~np.tri(queries, keys, offset + after, bool) | np.tri(queries, keys, offset - before - 1, bool)


def attend_by_formula(query, key, value, hidden, shift=0):
    """Four heads share two key heads, in BNSD."""
    key, value = (ops.gather(x, Tensor([0, 0, 1, 1]), 1) for x in (key, value))
    scores = (query @ key.swapaxes(2, 3) + shift) * SCALE
    return ops.softmax(scores - Tensor(hidden * np.float32(1e9)), -1) @ value


def arrange(x, layout):
    """Convert from BNSD."""
    if layout == "BNSD":
        return x
    x = x.transpose(2, 0, 1, 3) if layout == "SBH" else x.swapaxes(1, 2)
    return x if layout == "BSND" else x.reshape(*x.shape[:2], -1)


def build_attention(layout, mask, hidden, dtype="bfloat16", **options):
    def attend(*operands):
        given = {"attn_mask": None if mask is None else Tensor(mask), "scalar_value": SCALE, "input_layout": layout}
        return ops.flash_attention_score(*(arrange(x, layout) for x in operands), 4, **given, **options)

    def formula(*operands):
        return arrange(attend_by_formula(*operands, hidden), layout)

    return case(attend, (3, 4, 5, 8), (3, 2, 7, 8), (3, 2, 7, 8), formula=formula, dtype=dtype)


def build_packed_attention(before, **options):
    sequences = np.array([0, 0, 0, 1, 1, 1, 1, 1, 1])
    hidden = hide_outside(9, 9, before, 0) | (sequences[:, None] != sequences)

    def attend(*operands):
        given = {"actual_seq_qlen": [3, 3, 9], "actual_seq_kvlen": [3, 3, 9], "attn_mask": Tensor(COMPRESSED_MASK)}
        return ops.flash_attention_score(*operands, 4, scalar_value=SCALE, input_layout="TND", **given, **options)

    def formula(*operands):
        return attend_by_formula(*(x.swapaxes(0, 1)[None] for x in operands), hidden)[0].swapaxes(0, 1)

    return case(attend, (9, 4, 8), (9, 2, 8), (9, 2, 8), formula=formula, dtype="bfloat16")


def attend_packed_with_second_version(*operands):
    ends = {"actual_seq_qlen": [3, 9], "actual_seq_kvlen": [3, 9]}
    return ops.speed_fusion_attention(
        *operands, 4, "TND", atten_mask=Tensor(COMPRESSED_MASK), scale=SCALE, sparse_mode=2, **ends
    )[0]


def compute_statistics(query, key):
    return generated.FlashAttentionScore(2, scale_value=SCALE, input_layout="BNSD")(query, key, key, *[None] * 7)[:2]


def compute_statistics_by_formula(query, key):
    scores = query @ key.swapaxes(2, 3) * SCALE
    largest = ops.amax(scores, -1, True)
    return [ops.tile(x, (1, 1, 1, 8)) for x in (largest, (scores - largest).exp().sum(-1, keepdims=True))]


TABLES = np.random.default_rng(0).normal(size=(2, 1, 5, 1, 6)).astype(np.float32)


def rotate_by_formula(x):
    cos, sin = map(Tensor, TABLES)
    halves = ops.cat([-x[..., 3:], x[..., :3]], -1)
    pairs = ops.stack([-x[..., 1::2], x[..., ::2]], -1).reshape(x.shape)
    return x * cos + halves * sin, x * cos + pairs * sin


SPARSE = draw_integers(2, 3, 1, 5, 7, dtype=bool) & ~np.eye(5, 7, dtype=bool)
WINDOW = hide_outside(5, 7, 2, 1)
ATTENTION = {
    "attention without a mask": build_attention("BSH", None, hide_outside(5, 7, 9, 9), "float32"),
    "attention in a window": build_attention("SBH", WINDOW, WINDOW, pre_tokens=2, next_tokens=1),
    "attention with a whole mask": build_attention("BNSD", SPARSE, SPARSE, "float16", sparse_mode=1),
    "causal attention from the top": build_attention("BSND", COMPRESSED_MASK, hide_outside(5, 7, 9, 0), sparse_mode=2),
    "causal attention from the bottom": build_attention(
        "BNSD", COMPRESSED_MASK, hide_outside(5, 7, 9, 0, 2), sparse_mode=3
    ),
    "attention in a band": build_attention(
        "BSH", COMPRESSED_MASK, hide_outside(5, 7, 1, 0, 2), sparse_mode=4, pre_tokens=1, next_tokens=0
    ),
    "packed causal attention": build_packed_attention(9, sparse_mode=3),
    "packed attention in a band": build_packed_attention(2, sparse_mode=4, pre_tokens=2, next_tokens=0),
    "attention, second version": case(
        lambda *operands: ops.speed_fusion_attention(*operands, 4, "BNSD", atten_mask=Tensor(SPARSE), scale=SCALE)[0],
        (3, 4, 5, 8),
        (3, 2, 7, 8),
        (3, 2, 7, 8),
        formula=lambda *operands: attend_by_formula(*operands, SPARSE),
    ),
    "packed attention, second version": replace(build_packed_attention(9), function=attend_packed_with_second_version),
    "attention with a shift": case(
        lambda q, k, v: ops.flash_attention_score(
            q, k, v, 4, Tensor(SPARSE.repeat(4, 1), q.dtype), scalar_value=SCALE, input_layout="BNSD"
        ),
        (3, 4, 5, 8),
        (3, 2, 7, 8),
        (3, 2, 7, 8),
        formula=lambda q, k, v: attend_by_formula(q, k, v, SPARSE & False, Tensor(SPARSE, ms.float32)),
        dtype="float16",
    ),
    "attention's statistics": forward(
        compute_statistics, (1, 2, 5, 8), (1, 2, 7, 8), formula=compute_statistics_by_formula, dtype="float16"
    ),
    "rotary embedding": case(
        lambda x: [ops.rotary_position_embedding(x, *map(Tensor, TABLES), mode) for mode in (0, 1)],
        (2, 5, 3, 6),
        formula=rotate_by_formula,
    ),
}


def normalize_rms_by_formula(x, gain):
    return x * ops.rsqrt((x * x).mean(-1, keep_dims=True) + 1e-5) * gain


def standardize(x):
    return normalize_rms_by_formula(x - x.mean(-1, keep_dims=True), 1)


def build_layer(create, is_training=True):
    """Return a function that gives a new cell's result, and its buffers after the call."""

    def run(x):
        cell = create().set_train(is_training)
        return cell(x), [each * 1 for each in cell.untrainable_params()]

    return run


NORMALIZATION = {
    "RMS norm": case(
        lambda x, gain: ops.rms_norm(x, gain, 1e-5)[0], CUBE, (7,), formula=normalize_rms_by_formula, dtype="bfloat16"
    ),
    # MindSpore's gradient of this operator ignores the sum's gradient.
    "RMS norm of a sum": forward(
        lambda x, y, gain: generated.add_rms_norm(x, y, gain, 1e-5)[::2],
        CUBE,
        CUBE,
        (7,),
        formula=lambda x, y, gain: (normalize_rms_by_formula(x + y, gain), x + y),
    ),
    "layer norm": case(
        lambda x, gain, bias: (
            functional.layer_norm(x, (7,), gain, bias),
            ops.LayerNorm(-1, -1, 1e-5)(x, gain, bias)[0],
        ),
        CUBE,
        (7,),
        (7,),
        formula=lambda x, gain, bias: [standardize(x) * gain + bias] * 2,
    ),
    "group norm": case(lambda x, gain, bias: ops.group_norm(x, 2, gain, bias), IMAGES, (4,), (4,)),
    "batch norm": case(build_layer(partial(nn.BatchNorm2d, 4)), IMAGES),
    "batch norm of rows": case(build_layer(partial(nn.BatchNorm1d, 7)), ROWS),
    "batch norm in evaluation": case(build_layer(partial(nn.BatchNorm2d, 4, moving_mean_init=0.5), False), IMAGES),
}

REDUCTION_NAMES = "none", "mean", "sum"


def build_fused_cross_entropy(reduction):
    def fused(x, labels):
        return generated.cross_entropy_loss_op(x, labels, Tensor(POSITIVE[0]), reduction)[0]

    def formula(x, labels):
        return ops.cross_entropy(x, labels.to(ms.int32), Tensor(POSITIVE[0]), reduction=reduction).reshape(-1)

    return case(fused, ROWS, LABELS, formula=formula)


def apply_reductions(*losses):
    return lambda x, y: [loss(x, y, reduction=reduction) for loss in losses for reduction in REDUCTION_NAMES]


LOSSES = {
    **{f"fused cross-entropy, {reduction}": build_fused_cross_entropy(reduction) for reduction in REDUCTION_NAMES},
    "likelihoods": case(
        apply_reductions(ops.cross_entropy, functional.nll_loss),
        ROWS,
        LABELS.astype(np.int32),
        formula=apply_reductions(ops.cross_entropy, ops.nll_loss),
    ),
    "cross-entropy of distributions": case(lambda x: nn.SoftmaxCrossEntropyWithLogits(True)(x, Tensor(PICKED)), (4, 7)),
    "divergence": case(lambda x: ops.kl_div(x, Tensor(POSITIVE)), ROWS),
    "regression losses": case(
        apply_reductions(functional.mse_loss, ops.smooth_l1_loss),
        ROWS,
        ROWS,
        formula=apply_reductions(ops.mse_loss, ops.smooth_l1_loss),
    ),
}

IMAGE_CASES = {
    "convolution": case(ops.Conv2D(6, (3, 2), pad_mode="same"), IMAGES, (6, 4, 3, 2)),
    "convolution by groups": case(ops.Conv2D(6, 3, 1, "pad", (1, 2, 0, 1), 2, 2, 2), IMAGES, (6, 2, 3, 3)),
    "convolution with a bias": case(
        lambda x, filters, bias: functional.conv2d(x, filters, bias, (2, 1), (1, 2)),
        IMAGES,
        (6, 4, 3, 2),
        (6,),
        formula=lambda x, filters, bias: ops.bias_add(
            ops.Conv2D(6, (3, 2), 1, "pad", (1, 1, 2, 2), (2, 1))(x, filters), bias
        ),
    ),
    "convolution of sequences": case(
        lambda x, filters: functional.conv1d(x, filters, None, 1, 3, 1, 5),
        CUBE,
        (5, 1, 4),
        formula=lambda x, filters: ops.Conv2D(5, (1, 4), 1, "pad", (0, 0, 3, 3), group=5)(
            x[:, :, None], filters[:, :, None]
        ).squeeze(2),
    ),
    "resizing": case(
        lambda x: (
            [ops.adaptive_avg_pool2d(x, (3, 4))]
            + [ops.interpolate(x, (10, 5), mode="bilinear", align_corners=aligns) for aligns in (False, True)]
        ),
        IMAGES,
    ),
    "pooling": case(
        lambda x: [pool(3, 2, mode)(x) for pool in (ops.MaxPool, ops.AvgPool) for mode in ("same", "valid")], IMAGES
    ),
}


@ms.jit
def compute_in_graph(x, y, index):
    """Launch the operators that graph mode, unlike PyNative mode, compiles or copies."""
    moved = x.swapaxes(0, 1)[1:, ::2], ops.tile(x, (2, 1)), ops.broadcast_to(y[0], (3, 7)), ops.split(x, [2, 5], 1)
    joined = (
        ops.stack([x, y]),
        ops.cat([x, y], 1),
        mint.narrow(x, 1, 2, 3),
        mint.split(x, 3),
        ops.slice(x, (1, 2), (2, 3)),
        ops.gather(x, index, 0),
    )
    return x.mean(1), ops.mse_loss(x, y), ops.kl_div(x, ops.stop_gradient(y)), ops.matmul(x, y.T), moved, joined


@ms.jit
def cut_in_graph(x):
    return generated.slice_ext_op(x, 1, 1, 6, 2), generated.split_tensor_op(x, 3, 1)


GRAPH = {
    "cuts in graph mode": forward(cut_in_graph, ROWS, formula=lambda x: (x[:, 1:6:2], ops.split(x, 3, 1))),
    "graph mode": case(compute_in_graph, ROWS, POSITIVE, PICKED, formula=compute_in_graph.__wrapped__),
}

CASES = (
    GRAPH | ARITHMETIC | ACTIVATIONS | REDUCTIONS | LAYOUT | INDEXING | PRODUCTS | EXPERTS | ATTENTION | NORMALIZATION
)
CASES |= LOSSES | IMAGE_CASES | TRAINING


if __name__ == "__main__":
    # Idle threads of MindSpore's pools would spin, and take most of the CPU time.
    ms.device_context.cpu.op_tuning.threads_num(1)
    ms.runtime.dispatch_threads_num(1)
    ms.runtime.launch_blocking()
    gc.freeze()  # MindSpore collects garbage before each compilation
    results = {name: evaluate(each, each.formula or each.function, "float32") for name, each in CASES.items()}
    Path(sys.argv[1]).write_bytes(pickle.dumps(results))
