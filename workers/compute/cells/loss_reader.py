"""Conversion of a loss's return value to (sum, weight), in compiled code and in Python.

Whether a scalar after the loss is its weight cannot be told from one call. workers/compute/cells/loss_form.py decides
it at startup.
"""

from collections.abc import Callable, Sequence
from typing import Any

import mindspore as ms
from mindspore import Tensor, ops

from workers.program import Program

Shape = tuple[int | None, ...] | None


class LossReader:
    """How the values after the first are read, and what the loss has returned so far."""

    def __init__(self, program: Program) -> None:
        self.who = _describe_loss(program)
        self.reads_weight = True
        """Whether the scalar second value of a pair is the weight. Graphs keep the value that they compiled with."""
        self.has_scalars = False
        self.has_outputs = False
        """Whether a call has returned only non-scalars, such as logits, after the loss."""
        self.is_weight = ops.constexpr(self._is_weight, reuse_result=False, check=False)
        """Runs as Python also while a graph is compiled."""

    def _is_weight(self, shapes: Sequence[Shape]) -> bool:
        has_scalars = any(shape is not None and all(size == 1 for size in shape) for shape in shapes)
        self.has_scalars |= has_scalars
        self.has_outputs |= not has_scalars
        return self.reads_weight and has_scalars and len(shapes) == 1


def _describe_loss(program: Program) -> str:
    """Return the `who` of `weigh_loss`. Compiled code cannot build a Reason, so `parse_graph_error` reads this text."""
    if program.loss is None:
        return f"who_network {type(program.network).__name__}"
    return f"who_loss {getattr(program.loss, '__name__', type(program.loss).__name__)}"


def _get_shape(value: Any) -> Any:
    if isinstance(value, Tensor):
        return value.shape
    if isinstance(value, (int, float)):  # noqa: UP038 - MindSpore compiles no union
        return ()
    return None


def weigh_loss(value: Any, count: int | Tensor, who: str, is_weight: Callable[..., bool]) -> tuple[Tensor, Tensor]:
    """Normalize a loss's return value to (sum, weight). Raise TypeError at compile time if it is invalid.

    MindSpore wraps the message, and workers/compute/loading/error_hints.py extracts it again.
    """
    samples = ops.Cast()(count, ms.float32)
    if isinstance(value, (tuple, list)):  # noqa: UP038 - MindSpore compiles no union
        if is_weight([_get_shape(other) for other in value[1:]]):
            if isinstance(value[1], Tensor):
                return value[0], ops.stop_gradient(value[1])
            return value[0], ops.Cast()(value[1], ms.float32)
        value = value[0]
    if isinstance(value, dict):
        raise TypeError(f"Muster[refused_dict {who} ]")
    if not isinstance(value, Tensor):
        raise TypeError(f"Muster[refused_no_tensor {who} ]")
    if value.shape != (1,) * value.ndim:
        raise TypeError(f"Muster[refused_loss_shape {who} {value.shape}]")
    return value * samples, samples
