"""The executor interface: forward, backward and evaluation passes over a rank's part of the network.

The argument `run` is the index of a virtual pipeline stage on this rank. Without pipelining there is one stage, which
is both the first and the last. The step loop moves the boundary arrays between stages without interpreting them.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np

from workers.common.wire.activity import Activity
from workers.compute.device.arrays import Value, make_full
from workers.compute.engine.model import Model
from workers.compute.rng.dropout import Hashing
from workers.compute.transport.pipeline import Boundary
from workers.numerics.state import Array


class PassObserver(Protocol):
    """Records a pass of the block executor for the conformance check."""

    def note_reseed(self, position: Sequence[int], keys: Mapping[Hashing, int], seed: int) -> None:
        """Take the keys and the seed that random numbers are about to get. Positions sort in program order."""

    def note_outputs(self, index: int, block: str, outputs: Sequence[Value]) -> None:
        """Take the outputs of call number `index`."""


@dataclass(frozen=True, slots=True)
class MicroBatch:
    """The samples of one pass, and the destinations of its results."""

    key: tuple[int, int, int]
    """(seed, step, micro-batch index), from which all random numbers are derived."""
    samples: int
    arrays: Sequence[Array]
    """The sample columns. Empty if the stage does not need them."""
    accumulate: Callable[[str, Value], None] = lambda slot, value: None
    """Takes each of the stage's gradients and buffer updates once, by its slot in the flat buffer."""
    report: Callable[[Activity], None] = lambda activity: None
    """Tells hang detection whether the rank compiles or computes."""
    on_launched: Callable[[], None] = lambda: None
    """Called when more of the backward pass has been launched, so that downloads can overlap with it."""
    observer: PassObserver | None = None
    divisor: float = 1.0
    """What the last stage has divided the loss scale by. See Model.find_divisor."""
    keep_outputs: Callable[[Any], None] | None = None
    """In an evaluation with `metrics`, takes the network's outputs on the last stage. It must copy them."""


@dataclass(frozen=True, slots=True)
class BackwardResult:
    """The boundary gradient for the previous stage and, on the last stage, the loss."""

    boundary: Boundary | None
    loss: float = 0.0
    weight: float = 1.0
    metrics: Mapping[str, float] = field(default_factory=dict)
    """The further scalars that the loss has returned."""


def restore_scale(gradient: Value, divisor: float) -> Value:
    """Return a micro-batch's gradient at the full loss scale, which float16 may not hold."""
    if divisor == 1.0:
        return gradient
    return gradient.astype(np.float32, copy=False) * make_full((), divisor, np.float32)


class Executor(Protocol):
    """Runs the passes of one rank. `received` is None at the ends of the pipeline, and before the first generation."""

    model: Model
    load: float
    """The fraction of the network's compute that is in this rank's stages."""

    def needs_samples(self, run: int) -> bool:
        """Return whether the stage reads sample columns."""

    def forward(self, batch: MicroBatch, run: int, received: Boundary | None) -> Boundary | None:
        """Run the forward pass, and return the boundary for the next stage, if there is one."""

    def backward(self, batch: MicroBatch, run: int, received: Boundary | None) -> BackwardResult:
        """Run the backward pass of a micro-batch whose forward pass is done."""

    def evaluate(self, batch: MicroBatch, run: int, received: Boundary | None) -> Boundary:
        """Return the boundary for the next stage in evaluation mode, or on the last stage the user's sums."""

    def discard(self) -> None:
        """Drop the micro-batches in flight."""
