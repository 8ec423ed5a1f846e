"""The three compiled graphs of a program: forward and backward pass, optimizer step, and evaluation.

The loss's return value is validated at compile time.
"""

from collections.abc import Callable, Sequence
from typing import Any

import mindspore as ms
from mindspore import Parameter, Tensor, nn, ops

from workers.compute.cells.loss_scale import Scaling
from workers.compute.cells.precision import outputs_of
from workers.program import Program


def _is_number(value: Any) -> bool:
    return isinstance(value, Tensor) and value.shape == (1,) * value.ndim


def weigh_loss(value: Any, count: int, who: str) -> tuple[Tensor, Tensor]:
    """Normalize a loss's return value to (sum, weight). Raise TypeError at compile time if it is invalid.

    MindSpore wraps the message, and workers/compute/loading/error_hints.py extracts it again.
    """
    samples = ops.Cast()(count, ms.float32)
    if isinstance(value, (tuple, list)):  # noqa: UP038 - MindSpore compiles no union
        if len(value) == 2 and _is_number(value[1]):
            return value[0], ops.stop_gradient(value[1])
        if len(value) == 2 and isinstance(value[1], (int, float)):  # noqa: UP038 - a count, as x.shape[0] is
            return value[0], ops.Cast()(value[1], ms.float32)
        for other in value[1:]:
            if _is_number(other):
                raise TypeError(f"Muster[refused_values {who} {len(value)}]")
        value = value[0]  # ignore additional outputs such as logits
    if isinstance(value, dict):
        raise TypeError(f"Muster[refused_dict {who} ]")
    if not isinstance(value, Tensor):
        raise TypeError(f"Muster[refused_no_tensor {who} ]")
    if not _is_number(value):
        raise TypeError(f"Muster[refused_loss_shape {who} {value.shape}]")
    return value * samples, samples


def describe_loss(program: Program) -> str:
    """Return the `who` of `weigh_loss`. Compiled code cannot build a Reason, so `parse_graph_error` reads this text."""
    if program.loss is None:
        return f"who_network {type(program.network).__name__}"
    return f"who_loss {getattr(program.loss, '__name__', type(program.loss).__name__)}"


def make_loss_function(program: Program, scaling: Scaling | None = None) -> Callable[..., tuple[Tensor, Tensor]]:
    """Return a function that computes a micro-batch's (loss sum, weight). `scaling` applies the loss scales."""
    network, loss = outputs_of(program.network), program.loss
    who = describe_loss(program)

    def weighed(*batch: Tensor) -> tuple[Tensor, Tensor]:
        if loss is None:
            return weigh_loss(network(*batch), batch[0].shape[0], who)
        return weigh_loss(loss(network(*batch[:-1]), batch[-1]), batch[0].shape[0], who)

    if scaling is None:
        return weighed

    def scaled(*batch: Tensor) -> tuple[Tensor, Tensor]:
        total, weight = weighed(*batch)
        return scaling(total, weight), weight

    return scaled


class Gradient(nn.Cell):  # type: ignore[misc]
    """The forward and backward graph. A closure holds the network so that its parameters keep their names."""

    def __init__(self, program: Program, weights: Sequence[Parameter], scaling: Scaling | None = None) -> None:
        super().__init__()
        self.both = ms.value_and_grad(make_loss_function(program, scaling), None, weights, has_aux=True)

    def construct(self, *batch: Tensor) -> Any:
        """Return ((loss sum, weight), gradients)."""
        return self.both(*batch)


def get_dynamic_inputs(network: nn.Cell, batch: Sequence[Tensor]) -> tuple[Tensor, ...]:
    """Return the dynamic-shape inputs declared by `network.set_inputs`, or () if there are none.

    One graph then serves all sequence lengths. The label is not a network input and is made fully dynamic.
    """
    given = network.get_inputs()
    if not given:
        return ()
    return (*given, *[Tensor(shape=[None] * item.ndim, dtype=item.dtype) for item in batch[len(given) :]])


class Apply(nn.Cell):  # type: ignore[misc]
    """The update: the user's on_gradients, then the optimizer."""

    def __init__(self, program: Program, optimizer: nn.Optimizer, scale: float) -> None:
        super().__init__()
        self.update = _updater(program, optimizer, scale)

    def construct(self, *gradients: Tensor) -> Any:
        """Return a tensor that is available once the whole update is done."""
        return self.update(gradients)


def _updater(program: Program, optimizer: nn.Optimizer, scale: float) -> Callable[..., Any]:
    on_gradients = program.on_gradients
    types = tuple(item.dtype for item in optimizer.parameters)
    is_plain = set(types) == {ms.float32}

    def changed(gradients: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        """Apply the user's on_gradients to unscaled gradients."""
        if on_gradients is None:
            return gradients
        if scale == 1.0:
            return on_gradients(gradients)
        return by(on_gradients(by(gradients, 1.0 / scale)), scale)

    def by(gradients: tuple[Tensor, ...], factor: float) -> tuple[Tensor, ...]:
        return tuple([gradient * factor for gradient in gradients])

    def typed(gradients: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        """Convert each gradient to its parameter's type: gradients are added in float32."""
        if is_plain:
            return gradients
        return tuple([gradient.astype(kind) for gradient, kind in zip(gradients, types)])  # noqa: B905 - as it compiles

    def update(gradients: tuple[Tensor, ...]) -> Any:
        # The caller waits for this tensor, and with it for the whole update.
        return ops.functional.depend(optimizer.global_step, optimizer(typed(changed(gradients))))

    return update


class Evaluate(nn.Cell):  # type: ignore[misc]
    """The user's sums over one evaluation batch, or the loss's sum and weight."""

    def __init__(self, program: Program) -> None:
        super().__init__()
        self.both = _evaluator(program)

    def construct(self, *batch: Tensor) -> Any:
        """Return the sums."""
        return self.both(*batch)


def _evaluator(program: Program) -> Callable[..., Any]:
    network = outputs_of(program.network)
    sums = program.evaluate.sums if program.evaluate is not None else None
    if sums is None:
        return make_loss_function(program)

    def run(*batch: Tensor) -> Any:
        return sums(network(*batch[:-1]), batch[-1])

    return run
