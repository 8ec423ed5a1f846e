"""The planner's data type for estimated memory per rank or accelerator, by use: weights, gradients and so on."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Needs:
    """Memory use by category, in bytes."""

    weights: int
    gradients: int
    optimizer: int
    activations: int
    """Activations saved for the backward pass."""
    rest: int = 0
    """Process overhead, gradient accumulation and communication buffers, and checkpoint copies."""

    @property
    def total(self) -> int:
        """Total bytes."""
        return self.weights + self.gradients + self.optimizer + self.activations + self.rest
