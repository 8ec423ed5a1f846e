"""The three compiled graphs of a program: forward and backward pass, optimizer step, and evaluation."""

from collections.abc import Callable, Sequence
from typing import Any

import mindspore as ms
from mindspore import Parameter, Tensor, nn, ops

from workers.compute.cells.loss_reader import LossReader, list_scalars, weigh_loss
from workers.compute.cells.loss_scale import Scaling
from workers.data.collate import bind_keywords, find_keywords, read_signature
from workers.program import Program


def _bind_network(program: Program, *, is_training: bool) -> Callable[..., Any]:
    """Return a function that runs the network on its columns, and casts mixed precision outputs to float32."""
    network = bind_keywords(program.network, find_keywords(program, is_training=is_training))
    if not hasattr(program.network, "amp_strategy"):
        return network

    def run(*batch: Tensor) -> Any:
        return ops.mixed_precision_cast(ms.float32, network(*batch))

    return run


def make_loss_call(program: Program, *, is_training: bool = True) -> Callable[..., Any]:
    """Return a function of the training or the evaluation columns that returns whatever the user's loss does."""
    network = _bind_network(program, is_training=is_training)
    loss = program.loss

    def call(*batch: Tensor) -> Any:
        if loss is None:
            return network(*batch)
        return loss(network(*batch[:-1]), batch[-1])

    return call


def make_loss_function(
    program: Program, reader: LossReader, scaling: Scaling | None = None
) -> Callable[..., tuple[Tensor, ...]]:
    """Return a function that computes a micro-batch's loss sum and weight, followed in training by `list_scalars`.

    `scaling` applies the loss scales.
    """
    call = make_loss_call(program, is_training=reader.is_training)
    who = reader.who
    is_weight = reader.is_weight
    select = reader.select
    is_training = reader.is_training

    def weighed(*batch: Tensor) -> tuple[Tensor, ...]:
        value = call(*batch)
        scalars = list_scalars(value, select) if is_training else ()
        further = tuple([ops.Cast()(item, ms.float32) for item in scalars])
        return weigh_loss(value, batch[0].shape[0], who, is_weight) + further

    if scaling is None:
        return weighed

    def scaled(*batch: Tensor) -> tuple[Tensor, ...]:
        values = weighed(*batch)
        return (scaling(values[0], values[1]),) + values[1:]  # noqa: RUF005 - as it compiles

    return scaled


class Gradient(nn.Cell):  # type: ignore[misc]
    """The forward and backward graph. A closure holds the network so that its parameters keep their names."""

    def __init__(
        self, program: Program, weights: Sequence[Parameter], reader: LossReader, scaling: Scaling | None = None
    ) -> None:
        super().__init__()
        self.both = ms.value_and_grad(make_loss_function(program, reader, scaling), None, weights, has_aux=True)

    def construct(self, *batch: Tensor) -> Any:
        """Return ((loss sum, weight, further scalars...), gradients)."""
        return self.both(*batch)


def get_dynamic_inputs(program: Program, batch: Sequence[Tensor], *, is_training: bool) -> tuple[Tensor, ...]:
    """Return the dynamic-shape inputs declared by `network.set_inputs`, or () if there are none.

    One graph then serves all sequence lengths. The label is not a network input and is made fully dynamic.
    """
    given = program.network.get_inputs()
    if not given:
        return ()
    places = [*range(len(batch))]
    if keywords := find_keywords(program, is_training=is_training):  # `given` also has the skipped parameters
        takes = read_signature(program.network, has_label=False).positional
        places = [takes.index(name) if name else place for place, name in enumerate(keywords)]
    declared = {column: given[place] for column, place in enumerate(places) if place < len(given)}
    return tuple(
        declared[column] if column in declared else Tensor(shape=[None] * item.ndim, dtype=item.dtype)
        for column, item in enumerate(batch)
    )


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
    """The user's sums over one evaluation batch, or the loss's sum and weight. With `metrics`: (sums, outputs)."""

    def __init__(self, program: Program, reader: LossReader) -> None:
        super().__init__()
        has_metrics = program.evaluate is not None and program.evaluate.metrics
        self.both = _make_outputs_evaluator(program, reader) if has_metrics else _evaluator(program, reader)

    def construct(self, *batch: Tensor) -> Any:
        """Return the sums."""
        return self.both(*batch)


def _evaluator(program: Program, reader: LossReader) -> Callable[..., Any]:
    network = _bind_network(program, is_training=False)
    sums = program.evaluate.sums if program.evaluate is not None else None
    if sums is None:
        return make_loss_function(program, reader)

    def run(*batch: Tensor) -> Any:
        return sums(network(*batch[:-1]), batch[-1])

    return run


def _make_outputs_evaluator(program: Program, reader: LossReader) -> Callable[..., Any]:
    assert program.evaluate is not None
    network = _bind_network(program, is_training=False)
    sums = program.evaluate.sums
    function = program.loss if sums is None else sums
    has_names = bool(program.evaluate.names)
    who = reader.who
    is_weight = reader.is_weight

    def run(*batch: Tensor) -> Any:
        outputs = network(*batch) if function is None else network(*batch[:-1])
        if not has_names:
            return (), outputs
        value = outputs if function is None else function(outputs, batch[-1])
        if sums is None:
            return weigh_loss(value, batch[0].shape[0], who, is_weight), outputs
        return value, outputs

    return run
