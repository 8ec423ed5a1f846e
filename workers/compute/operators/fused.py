"""Selection of Ascend's fused kernels, each of which is used only if it matches the portable code at startup.

The choice is part of the numeric class, so a rank that chooses differently is refused.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import mindspore as ms
import numpy as np
from mindspore import Tensor, ops

from workers.common.error_text import summarize
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason
from workers.compute.cells.precision import COMPUTE_DTYPES
from workers.compute.device.arrays import convert, read_tensor
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.interface import get_target
from workers.compute.device.runtime import is_graph_mode
from workers.compute.internals.runtime import discard_tape
from workers.numerics.state import Array

if TYPE_CHECKING:
    from workers.compute.operators.kernels.operators import KernelOperators

Operator = Callable[..., Any]
"""Returns a tensor, or a tuple of tensors."""
Case = tuple[Sequence[Tensor], Sequence[Any]]
"""The arguments of an operator that are differentiated, if any, and those after them."""
TOLERANCES = {"fp32": 1e-4, "fp16": 5e-3, "bf16": 3e-2}
"""The largest error, relative to the norm of an output or a gradient."""
HALF_PRECISIONS = "fp16", "bf16"
REPEATS = 2
LONG_ROWS = 1032
"""Each operator has a case of at least this many rows or tokens, because a kernel may be wrong only for long inputs."""


@dataclass(frozen=True, slots=True)
class FusedOperator:
    """A fused kernel and the portable code that it can replace. Equal instances are compared only once."""

    name: str
    fused: Operator
    portable: Operator
    list_cases: Callable[[Any], Iterable[Case]]
    """Takes the type of `precision.compute`."""
    precisions: Collection[str] = tuple(TOLERANCES)
    tolerance: float | None = None
    """Replaces the tolerance of the job's precision."""
    limit: Reason = NOTHING
    """Why the kernel cannot be used, if that is known without running it."""


class OperatorSelector:
    """Chooses between the fused and the portable operators for one program. `compute` is its precision."""

    def __init__(self, compute: str) -> None:
        self.compute = compute
        self.dtype = COMPUTE_DTYPES[compute]
        self.notes: list[str] = []
        self.numeric_class: dict[str, str] = {}
        self.cpu_kernels: KernelOperators | None = None
        """Set if the recipe has selected them. The cells and optimizers that `ctx` creates then use them too."""
        self._is_fused: dict[FusedOperator, bool] = {}
        self._summary = NOTHING

    def accepts(self, operator: FusedOperator) -> bool:
        """Return whether to use the fused kernel. The first call compares it, and records the result."""
        has_fused_kernels = get_target() == "Ascend" and not is_graph_mode()
        if has_fused_kernels and operator not in self._is_fused:
            self._record_choice(operator, find_difference(operator, self.compute))
        return self._is_fused.get(operator, False)

    def select(self, operator: FusedOperator) -> Operator:
        """Return the fused kernel if it is accepted, or else the portable code."""
        return operator.fused if self.accepts(operator) else operator.portable

    def _record_choice(self, operator: FusedOperator, why: Reason) -> None:
        """Note each refusal, and all accepted kernels together."""
        name = operator.name
        self._is_fused[operator] = not why
        choice = "portable" if why else "fused"
        self.numeric_class[name] = f"{self.numeric_class.get(name, '')} {choice}".strip()
        if why:
            note = Reason.of(Code.FUSED_UNUSED, name=name, why=why)
            self.notes += [] if note in self.notes else [note]
            return
        if self._summary:
            self.notes.remove(self._summary)
        names = sorted({each.name for each, is_fused in self._is_fused.items() if is_fused})
        self._summary = Reason.of(Code.FUSED_USED, name=", ".join(names))
        self.notes.append(self._summary)


def find_difference(operator: FusedOperator, compute: str) -> Reason:
    """Return the reason if a kernel fails, is not repeatable, or differs from the portable code."""
    if operator.limit:
        return operator.limit
    if compute not in operator.precisions:
        return Reason.of("fused_precision")
    tolerance = operator.tolerance or TOLERANCES[compute]
    for case in operator.list_cases(COMPUTE_DTYPES[compute]):
        try:
            runs = [_differentiate(operator.fused, case) for _ in range(REPEATS)]
        except (AttributeError, RuntimeError, TypeError, ValueError) as error:  # also from a changed interface
            raise_if_fault(error)
            discard_tape()
            return Reason.of("fused_failed", error=summarize(str(error)).strip().partition("\n")[0])
        for expected, found, *repeated in zip(_differentiate(operator.portable, case), *runs, strict=True):
            distance = np.linalg.norm(found - expected) / (np.linalg.norm(expected) or 1)
            if np.isnan(distance) or distance > tolerance:
                return Reason.of("fused_differs", error=f"{distance:.2g}", limit=f"{tolerance:g}")
            if any(each.tobytes() != found.tobytes() for each in repeated):
                return Reason.of("fused_unrepeatable")
    return NOTHING


def _differentiate(operator: Operator, case: Case) -> list[Array]:
    """Return the outputs, and the gradients of the inputs for fixed gradients of the outputs."""
    inputs, others = case
    outputs: list[Tensor] = []

    def compute_loss(*arguments: Tensor) -> Tensor:
        result = operator(*arguments, *others)
        outputs.extend(map(convert, result if isinstance(result, tuple) else [result]))
        seeds = draw_tensors([each.shape for each in outputs], seed=1)
        return sum((each * seed).sum() for each, seed in zip(outputs, seeds, strict=True))

    gradients: Any = ()
    if inputs:
        gradients = ms.grad(compute_loss, tuple(range(len(inputs))))(*inputs)
    else:
        compute_loss()
    gradients = (gradients,) if isinstance(gradients, Tensor) else gradients
    return [read_tensor(convert(ops.stop_gradient(x))).copy() for x in (*outputs, *gradients)]


def draw_tensors(shapes: Sequence[tuple[int, ...]], dtype: Any = ms.float32, seed: int = 0) -> list[Tensor]:
    """Return normally distributed tensors that depend only on the arguments."""
    rng = np.random.default_rng(seed)
    return [convert(Tensor(rng.standard_normal(shape, np.float32)), dtype) for shape in shapes]
