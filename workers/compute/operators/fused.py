"""MindSpore's fused attention and RMSNorm for Ascend, each used only if it matches the portable code at startup.

This has not run on hardware. The choice is part of the numeric class, so a rank that chooses differently is refused.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn, ops

from workers.common.error_text import summarize
from workers.common.messages.reason import NOTHING, Reason
from workers.compute.cells.precision import COMPUTE_DTYPES
from workers.compute.device.arrays import read_tensor
from workers.compute.device.interface import get_target
from workers.compute.device.runtime import is_graph_mode
from workers.compute.internals.runtime import discard_tape
from workers.compute.operators.attention import BlockwiseAttention, check_shapes, find_hidden_keys
from workers.compute.operators.tiles import convert
from workers.numerics.state import Array

Operator = Callable[..., Tensor]
Case = tuple[Sequence[Tensor], Any]
"""The differentiated arguments of an operator, and its last argument."""
HEAD_SIZES = 64, 128, 256
MAX_FUSED_LENGTH = 8192
"""The fused attention saves a mask of one byte for each pair of tokens."""
TOLERANCES = {"fp32": 1e-4, "fp16": 5e-3, "bf16": 3e-2}
"""The largest error, relative to the norm of an output or a gradient."""
PROBE_LENGTH = 520
REPEATS = 3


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


class OperatorSelector:
    """Chooses between the fused and the portable operators for one program. `compute` is its precision."""

    def __init__(self, compute: str) -> None:
        self._compute = compute
        self._is_fused: dict[object, bool] = {}
        self.notes: list[str] = []
        self.numeric_class: dict[str, str] = {}

    def create_attention(self, block_size: int, scale: float | None) -> nn.Cell:
        """See Context.BlockwiseAttention."""
        portable = BlockwiseAttention(block_size, scale)
        dtype = COMPUTE_DTYPES[self._compute]
        is_fused = self._select("attention", BlockwiseAttention, partial(_compare_attention, self._compute))
        return FusedAttention(portable, dtype) if is_fused else portable

    def select_rms_norm(self, portable: Operator) -> Operator:
        """See Context.select_rms_norm."""
        compare = partial(find_difference, fused_rms_norm, portable, _list_norm_cases(), TOLERANCES["fp32"])
        return fused_rms_norm if self._select("rms_norm", portable, compare) else portable

    def _select(self, name: str, portable: object, compare: Callable[[], Reason]) -> bool:
        """Return whether a fused kernel replaces `portable`. The first call compares them, and records the result."""
        has_fused_kernels = get_target() == "Ascend" and not is_graph_mode()
        if has_fused_kernels and portable not in self._is_fused:
            why = compare()
            self._is_fused[portable] = not why
            choice = "portable" if why else "fused"
            self.numeric_class[name] = f"{self.numeric_class.get(name, '')} {choice}".strip()
            note = Reason.of("fused_unused", name=name, why=why) if why else Reason.of("fused_used", name=name)
            self.notes.append(note)
        return self._is_fused.get(portable, False)


def find_difference(fused: Operator, portable: Operator, cases: Iterable[Case], tolerance: float) -> Reason:
    """Return the reason if a kernel fails, is not repeatable, or gives other outputs or gradients than `portable`."""
    for case in cases:
        try:
            runs = [_differentiate(fused, case) for _ in range(REPEATS)]
        except (RuntimeError, TypeError, ValueError) as error:
            discard_tape()
            return Reason.of("fused_failed", error=summarize(str(error)).strip().partition("\n")[0])
        for expected, found, *repeated in zip(_differentiate(portable, case), *runs, strict=True):
            distance = np.linalg.norm(found - expected) / np.linalg.norm(expected)
            if np.isnan(distance) or distance > tolerance:
                return Reason.of("fused_differs", error=f"{distance:.2g}", limit=f"{tolerance:g}")
            if any(each.tobytes() != found.tobytes() for each in repeated):
                return Reason.of("fused_unrepeatable")
    return NOTHING


def _differentiate(operator: Operator, case: Case) -> list[Array]:
    """Return the output, which has the first argument's shape, and the gradients for a fixed output gradient."""
    inputs, last = case
    [seed] = _draw([inputs[0].shape], seed=1)
    gradients = ms.grad(lambda *each: (operator(*each, last) * seed).sum(), tuple(range(len(inputs))))(*inputs)
    return [read_tensor(convert(x)).copy() for x in (operator(*inputs, last), *gradients)]


def _compare_attention(compute: str) -> Reason:
    """Compare grouped heads on packed documents and on a sliding window."""
    if compute == "fp32":
        return Reason.of("fused_precision")
    portable = BlockwiseAttention(256, None)
    tokens = np.arange(PROBE_LENGTH, dtype=np.int32)
    positions = Tensor(np.stack([tokens % (PROBE_LENGTH * 3 // 4), np.minimum(tokens, PROBE_LENGTH // 4)]))
    cases = ((_draw([(2, heads, PROBE_LENGTH, size) for heads in (4, 2, 2)]), positions) for size in HEAD_SIZES)
    return find_difference(FusedAttention(portable, COMPUTE_DTYPES[compute]), portable, cases, TOLERANCES[compute])


def _list_norm_cases() -> Iterator[Case]:
    for width, eps in (128, 0.1), (1000, 1e-6):
        yield _draw([(PROBE_LENGTH, width), (width,)]), eps


def _draw(shapes: Sequence[tuple[int, ...]], seed: int = 0) -> list[Tensor]:
    rng = np.random.default_rng(seed)
    return [Tensor(rng.standard_normal(shape, np.float32)) for shape in shapes]
