"""The acceptance run's regression problem, and its training in float64 NumPy as an independent reference.

The network is an input layer, residual blocks whose feed-forward layer is a sum of partitions, and an output layer.
Every step uses the whole dataset, so the losses do not depend on the sample order.
"""

from itertools import product
from typing import Any

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]
SAMPLES = 256
FEATURES = 19
OUTPUTS = 5
WIDTH = 36
BLOCKS = 2
PARTS = 2
STEPS = 160
LEARNING_RATE = 0.002
MOMENTUM = 0.9


def make_dataset(samples: int = SAMPLES) -> tuple[Array, Array]:
    """Return inputs and noisy targets. The noise keeps the loss away from 0, where relative errors are large."""
    rng = np.random.RandomState(1)  # unlike `default_rng`, its stream is the same in every NumPy version
    inputs = rng.randn(samples, FEATURES)
    targets = np.tanh(inputs @ rng.randn(FEATURES, OUTPUTS) / 3) + 0.3 * rng.randn(samples, OUTPUTS)
    return inputs.astype(np.float32), targets.astype(np.float32)


def make_weights(width: int = WIDTH) -> dict[str, Array]:
    """Return the initial weights by layer name, each of shape (outputs, inputs)."""
    shapes = {"input": (width, FEATURES), "output": (OUTPUTS, width)}
    for block, part in product(range(BLOCKS), range(PARTS)):
        shapes |= {f"up{block}{part}": (width // PARTS, width), f"down{block}{part}": (width, width // PARTS)}
    rng = np.random.RandomState(2)
    return {name: (rng.randn(*shape) / shape[1] ** 0.5).astype(np.float32) for name, shape in shapes.items()}


def train(steps: int = STEPS) -> list[float]:
    """Return the loss after 0 to `steps` updates of SGD with momentum."""
    inputs, targets = make_dataset()
    weights = {name: value.astype(np.float64) for name, value in make_weights().items()}
    velocities = {name: np.zeros_like(value) for name, value in weights.items()}
    losses = []
    for _ in range(steps + 1):
        loss, gradients = _compute_gradients(weights, inputs, targets)
        losses.append(loss)
        for name, gradient in gradients.items():
            velocities[name] = MOMENTUM * velocities[name] + gradient
            weights[name] -= LEARNING_RATE * velocities[name]
    return losses


def _compute_gradients(weights: dict[str, Array], inputs: Array, targets: Array) -> tuple[float, dict[str, Array]]:
    """Return the mean squared error and its gradients."""
    states = [inputs @ weights["input"].T]
    hidden = {}
    for block in range(BLOCKS):
        state = states[block]
        for key in (f"{block}{part}" for part in range(PARTS)):
            hidden[key] = np.tanh(states[block] @ weights[f"up{key}"].T)
            state = state + hidden[key] @ weights[f"down{key}"].T
        states.append(state)
    error: Array = states[-1] @ weights["output"].T - targets
    delta: Array = 2 * error / error.size
    gradients = {"output": delta.T @ states[-1]}
    delta = delta @ weights["output"]
    for block in reversed(range(BLOCKS)):
        upstream = delta
        for key in (f"{block}{part}" for part in range(PARTS)):
            inner = upstream @ weights[f"down{key}"] * (1 - hidden[key] ** 2)
            gradients |= {f"down{key}": upstream.T @ hidden[key], f"up{key}": inner.T @ states[block]}
            delta = delta + inner @ weights[f"up{key}"]
    return float(np.mean(error**2)), gradients | {"input": delta.T @ inputs}
