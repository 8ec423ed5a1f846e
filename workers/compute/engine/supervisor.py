"""The interface by which an optimizer takes control of its updates. Elastic scripts implement it."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from mindspore import Parameter, Tensor

from workers.common.messages.reason import Reason
from workers.compute.device.arrays import Value
from workers.numerics.records import StepRecords

Run = Callable[[Sequence[Tensor]], Tensor]
"""Runs the update on gradients, and returns a tensor that is available once it is done."""


@dataclass(frozen=True, slots=True)
class StepFacts:
    """The step whose update comes next, counted from 1."""

    step: int
    last_step: int
    records: StepRecords


class Supervisor(Protocol):
    """An optimizer's attribute `muster_supervisor`."""

    parameters: Sequence[Parameter]
    """Those of the update that are not state."""
    read_step: Callable[[], StepFacts] | None
    """Set once the rank trains."""
    warn: Callable[[Reason], None]
    """Reports a note. It is set with `read_step`."""
    has_stopped: bool
    """Once it is set, `apply` only checks what another update would depend on, and changes no state."""

    def apply(self, run: Run, gradients: Sequence[Tensor], list_state: Callable[[], Mapping[str, Value]]) -> None:
        """Apply gradients. `list_state` returns the memory of all that `run` may change."""
