"""The private parts of `Model.train` through which the conformance check runs and observes MindSpore's own loop."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import mindspore as ms
from mindspore import nn
from mindspore.train import Model, amp
from mindspore.train.callback import _CallbackManager

Wrapper = Callable[[Callable[..., Any]], Callable[..., Any]]


@contextmanager
def observing_step_ends(observe: Callable[[int, Any], None]) -> Iterator[None]:
    """Pass the step number and the outputs that step callbacks get to `observe` first."""
    end_step = _CallbackManager.on_train_step_end

    def observed(manager: Any, context: Any) -> None:
        observe(context.original_args().cur_step_num, context.original_args().net_outputs)
        end_step(manager, context)

    _CallbackManager.on_train_step_end = observed
    try:
        yield
    finally:
        _CallbackManager.on_train_step_end = end_step


def wrap_training(wrap: Wrapper) -> None:
    """Wrap the method that `Model.train` and `Model.fit` call with validated arguments, before it enters callbacks."""
    Model._train = wrap(Model._train)


def wrap_validation(model: Model, wrap: Wrapper) -> None:
    """Wrap the evaluation that `Model.fit` runs after an epoch."""
    model._eval_during_train = wrap(model._eval_during_train)


def get_loops() -> tuple[Callable[..., None], Callable[..., None]]:
    """Return MindSpore's training loops, without and with dataset sink. On CPUs, it calls only the first."""
    return Model._train_process, Model._train_dataset_sink_process


def start_iterator(model: Model, dataset: Any, epochs: int) -> Any:
    """Return the iterator that the loop without dataset sink creates."""
    return Model._exec_preprocess(model, True, dataset, False, epoch_num=epochs)[0]


def replace_input(model: Model, helper: Any, network: nn.Cell) -> None:
    """Make the training loop iterate over `helper`. With dataset sink, it then calls `network`."""
    prepare = model._exec_preprocess

    def preprocess(is_train: bool, dataset: Any, *args: Any, **kwargs: Any) -> Any:
        if not is_train:
            return prepare(is_train, dataset, *args, **kwargs)
        prepare(True, dataset, False, dataset_helper=helper)  # it sets the training mode
        return helper, network

    model._exec_preprocess = preprocess


def is_mixed_precision(model: Model) -> bool:
    """Return whether the model has an `amp_level` that casts."""
    return bool(model._amp_level != "O0")


def allow_dynamic_loss_scale() -> None:
    """Let `Model` build its cell for a dynamic loss scale on the CPU, which lacks only the test for overflows."""
    amp.context = SimpleNamespace(
        **vars(ms.context) | {"get_context": lambda name: name == "enable_ge" or ms.get_context(name)}
    )
