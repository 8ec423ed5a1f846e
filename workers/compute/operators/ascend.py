"""The table of Ascend's fused kernels for dense layers, each with its portable code and its startup cases.

The limits are those of CANN's API reference for the Atlas A2 training series. Outside them, a fused operator runs its
portable code. The attention kernels are in fused_attention.py.
"""

from collections.abc import Iterator
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Tensor, mint, ops

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.device.arrays import convert
from workers.compute.operators.fused import (
    LONG_ROWS,
    TOLERANCES,
    Case,
    FusedOperator,
    Operator,
    OperatorSelector,
    draw_tensors,
)
from workers.compute.operators.tiles import count_up

PROBE_ROWS = 264
MAX_ROTARY_SIZE = 894
MAX_ROTARY_COUNT = 999
"""The most samples, and the most heads."""
SWIGLU_ALIGNMENT = 64
"""The gradient kernel needs rows of a multiple of this many bytes."""
GELU_A = (8 / np.pi) ** 0.5
GELU_B = 0.044715 * GELU_A


def normalize(x: Tensor, weight: Tensor, eps: float) -> Tensor:
    """Divide each row by its root mean square, and multiply it by `weight`. The result has the type of `x`."""
    rows = convert(x)
    return convert(rows * ((rows * rows).mean(-1, True) + eps) ** -0.5 * weight, x.dtype)


def _normalize_fused(x: Tensor, weight: Tensor, eps: float) -> Tensor:
    dtype = x.dtype
    copy = getattr(weight, "muster_cast", None)  # see blocks/cast_copies.py
    gamma = copy if copy is not None and dtype == ms.bfloat16 else convert(weight, dtype)
    # MindSpore announces other arguments for this function. With keywords, that change fails the comparison.
    return ops.rms_norm(x, gamma=gamma, epsilon=eps)[0]


def _normalize_in_float32(x: Tensor, weight: Tensor, eps: float) -> Tensor:
    return _normalize_fused(convert(x), weight, eps)


def _list_norm_cases(dtype: Any) -> Iterator[Case]:
    """Yield heads in the compute type, and hidden states in float32."""
    for rows, width, eps, kind in (LONG_ROWS, 128, 0.1, dtype), (PROBE_ROWS, 1000, 1e-6, ms.float32):
        x, weight = draw_tensors([(rows, width), (width,)])
        yield (convert(x, kind), weight), [eps]


def _list_float32_norm_cases(dtype: Any) -> Iterator[Case]:
    return _list_norm_cases(ms.float32)


def rotate(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Apply RoPE to (samples, length, heads, size). Narrower tables (1, length, 1, n) leave the rest unchanged."""
    cos, sin = map(ops.stop_gradient, (cos, sin))  # as in the fused kernel
    half = cos.shape[3] // 2
    first, second, *rest = _split_last_axis(x, half, half)
    rotated = ops.concat((first, second), 3) * cos + ops.concat((-second, first), 3) * sin
    return _join_last_axis(convert(rotated, x.dtype), *rest)


def _rotate_fused(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    samples, _, heads, head_size = x.shape
    size = cos.shape[3]
    if size > MAX_ROTARY_SIZE or max(samples, heads) > MAX_ROTARY_COUNT:
        return rotate(x, cos, sin)
    dtype = x.dtype
    tables = convert(cos, dtype), convert(sin, dtype)
    if size == head_size:
        return ops.rotary_position_embedding(x, *tables)
    part, rest = _split_last_axis(x, size)
    return ops.concat((ops.rotary_position_embedding(part, *tables), rest), 3)


def _split_last_axis(x: Tensor, *sizes: int) -> Any:
    """Return parts of these sizes, and the rest if there is one."""
    rest = x.shape[3] - sum(sizes)
    parts = [*sizes, rest] if rest else [*sizes]
    return x.split(parts, dim=3) if len(parts) > 1 else (x,)


def _join_last_axis(*parts: Tensor) -> Tensor:
    return ops.concat(parts, 3) if len(parts) > 1 else parts[0]


def _list_rotary_cases(dtype: Any) -> Iterator[Case]:
    """Yield whole and partial RoPE."""
    for samples, length, heads, size in (1, LONG_ROWS, 2, 128), (2, PROBE_ROWS, 3, 32):
        angles = np.tile(np.outer(np.arange(length), np.geomspace(1, 1e-3, size // 2)), 2)[None, :, None]
        tables = [convert(Tensor(each(angles).astype(np.float32)), dtype) for each in (np.cos, np.sin)]
        yield draw_tensors([(samples, length, heads, 128)], dtype), tables


def apply_swiglu(gate: Tensor, up: Tensor) -> Tensor:
    """Return silu(gate) × up."""
    return gate * ops.sigmoid(gate) * up


def _apply_swiglu_fused(gate: Tensor, up: Tensor) -> Tensor:
    is_aligned = gate.shape[-1] * gate.itemsize % SWIGLU_ALIGNMENT == 0
    if not (is_aligned and gate.size and gate.dtype == up.dtype):
        return apply_swiglu(gate, up)
    return ops.swiglu(ops.concat((gate, up)), 0)  # along the first axis, both halves of the gradient are contiguous


def apply_geglu(gate: Tensor, up: Tensor) -> Tensor:
    """Return gelu(gate) × up, with the tanh approximation of GELU."""
    x = convert(gate)
    return convert(x * ops.sigmoid(x * (x * x * GELU_B + GELU_A)), gate.dtype) * up


def _apply_geglu_fused(gate: Tensor, up: Tensor) -> Tensor:
    return mint.nn.functional.gelu(gate, approximate="tanh") * up


def _list_gate_cases(dtype: Any) -> Iterator[Case]:
    for shape in (PROBE_ROWS, 352), (LONG_ROWS, 32):
        yield draw_tensors([shape] * 2, dtype), []


def compute_cross_entropy(logits: Tensor, labels: Tensor, with_gradient: bool) -> tuple[Tensor, ...]:
    """Return each row's loss and, if asked, its gradient. `logits` are float32, and `labels` an int64 vector."""
    labels = labels.reshape(-1, 1)
    log_probabilities = ops.log_softmax(logits, 1)
    losses = -ops.gather_elements(log_probabilities, 1, labels).reshape(-1)
    if not with_gradient:
        return (losses,)
    return losses, ops.exp(log_probabilities) - convert(count_up(logits.shape[1], ms.int64) == labels)


def _compute_cross_entropy_fused(logits: Tensor, labels: Tensor, with_gradient: bool) -> tuple[Tensor, ...]:
    kernels = ops.auto_generate
    losses, log_probabilities, *_ = kernels.cross_entropy_loss(logits, labels, reduction="none")
    if not with_gradient:
        return (losses,)
    return losses, kernels.cross_entropy_loss_grad(mint.ones_like(losses), log_probabilities, labels, reduction="none")


def _list_loss_cases(dtype: Any) -> Iterator[Case]:
    for rows, classes in (PROBE_ROWS, 1000), (LONG_ROWS, 40):
        [logits] = draw_tensors([(rows, classes)])
        yield [], [logits * 3, Tensor(np.arange(rows, dtype=np.int64) * 37 % classes), True]


CROSS_ENTROPY = FusedOperator(
    "cross_entropy", _compute_cross_entropy_fused, compute_cross_entropy, _list_loss_cases, tolerance=TOLERANCES["fp32"]
)
OPERATORS = {
    operator.name: operator
    for operator in (
        FusedOperator("rms_norm", _normalize_fused, normalize, _list_norm_cases),
        FusedOperator("rotary", _rotate_fused, rotate, _list_rotary_cases),
        FusedOperator("swiglu", _apply_swiglu_fused, apply_swiglu, _list_gate_cases),
        FusedOperator("geglu", _apply_geglu_fused, apply_geglu, _list_gate_cases),
    )
}
"""The operators that a program can select."""


def select_operator(selector: OperatorSelector, name: str) -> Operator:
    """Return the named fused kernel if it passes the startup comparison, and otherwise its portable version."""
    if name not in OPERATORS:
        raise ProgramError(Reason.of("operator_unknown", name=repr(name), names=", ".join(OPERATORS)))
    return selector.select(OPERATORS[name])


def select_rms_norm(selector: OperatorSelector, portable: Operator) -> Operator:
    """Return the fused RMSNorm if it matches `portable` within the float32 tolerance, and otherwise `portable`."""
    limit = TOLERANCES["fp32"]
    operator = FusedOperator("rms_norm", _normalize_in_float32, portable, _list_float32_norm_cases, tolerance=limit)
    return selector.select(operator)
