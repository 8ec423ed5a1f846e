"""The private parts of `Model.train`, its callbacks and its datasets, through which a script resumes or is elastic."""

import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from mindspore import dataset as ds
from mindspore import nn
from mindspore.train import Model, RunContext, serialization
from mindspore.train.callback import _checkpoint

with suppress(ImportError):
    from mindspore.train.callback import _InternalCallbackParam

MODEL_PARTS = (
    "_network",
    "_optimizer",
    "_loss_fn",
    "_train_network",
    "_eval_network",
    "_loss_scale_manager",
    "_metric_fns",
)
CHECKPOINT_PREFIX = "_prefix"
"""The attribute of `ModelCheckpoint` that has the start of its file names."""
CHECKPOINT_DIRECTORY = "_directory"
LOOP_CALLBACKS = "_StepSync", "_FrameworkProfilerCallback"
"""The callbacks that `Model.train` adds itself."""
STATELESS_MODULES = (
    "mindspore._c_",
    "mindspore.ops.",
    "mindspore.common.dtype",
    "mindspore.common.initializer",
    "mindspore.profiler",
    "mindspore.train.summary",
    "mindspore.train.callback._summary_collector",
)


def wrap_loops(wrap: Callable[..., Callable[..., None]]) -> None:
    """Replace both training loops of `Model` with `wrap(loop, is_sink=...)`, for the rest of the process."""
    Model._train_process = wrap(Model._train_process, is_sink=False)
    Model._train_dataset_sink_process = wrap(Model._train_dataset_sink_process, is_sink=True)


def intercept_iterator(model: Model, choose: Callable[[Callable[[], Any]], Any]) -> None:
    """Make the model's next loop iterate over `choose(start)`, where `start()` creates MindSpore's own iterator."""

    def preprocess(*args: Any, **kwargs: Any) -> tuple[Any, nn.Cell]:
        restore_iterator(model)
        return choose(lambda: model._exec_preprocess(*args, **kwargs)[0]), model._train_network

    model._exec_preprocess = preprocess


def restore_iterator(model: Model) -> None:
    """Undo `intercept_iterator`, unless a loop has already done so."""
    vars(model).pop("_exec_preprocess", None)


def get_train_network(model: Model) -> nn.Cell:
    """Return the cell that a training step calls."""
    return model._train_network


def list_trained_cells(model: Model) -> tuple[nn.Cell, ...]:
    """Return a model's network, its optimizer if it has one, and the cell that a training step calls."""
    return tuple(cell for cell in (model._network, model._optimizer, model._train_network) if cell is not None)


def is_model_training(model: Model) -> bool:
    """Return the mode that the model last gave its network."""
    return bool(model._backbone_is_train)


def set_model_training(model: Model, is_training: bool) -> None:
    """Restore the result of `is_model_training`."""
    model._backbone_is_train = is_training


def set_position(model: Model, epoch: int, step: int) -> None:
    """Set the epoch and the step within it, both counted from 1."""
    model._current_epoch_num = epoch
    model._current_step_num = step


def resume_training_mode(model: Model) -> None:
    """Undo the mode of the model's own evaluation, as the loop does before each step."""
    model._check_network_mode(model._train_network, True)


def withdraw_stop(context: RunContext) -> None:
    """Undo `request_stop`."""
    context._stop_requested = False


def count_overflow(model: Model, outputs: Any) -> None:
    """Pass a step's overflow flag to the loss scale manager, as the loop without dataset sink does."""
    manager = model._loss_scale_manager
    if manager and manager.get_drop_overflow_update():
        manager.update_loss_scale(outputs[1].asnumpy().all())


def validate_epoch(model: Model, arguments: dict[str, Any]) -> None:
    """Run the evaluation of `Model.fit` if it is due, given the arguments of the loop."""
    model._eval_during_train(arguments["valid_infos"], arguments["cb_params"], arguments["list_callback"])


def observe_evaluations(observe: Callable[[dict[str, Any]], None]) -> None:
    """Pass the metrics of every `Model.eval` and `Model.fit` evaluation to `observe`, for the rest of the process."""
    compute = Model._get_metrics

    def observed(model: Model) -> Any:
        metrics = compute(model)
        observe(metrics)
        return metrics

    Model._get_metrics = observed


def intercept_saves(select: Callable[[list[dict[str, Any]]], list[dict[str, Any]]]) -> None:
    """Make every `save_checkpoint` write `select(entries)`, where each entry has a `name` and its `data`."""
    list_entries = serialization._convert_save_obj_to_param_list
    serialization._convert_save_obj_to_param_list = lambda *args: select(list_entries(*args))


def wait_for_saves() -> None:
    """Wait for the files of `save_checkpoint` with `async_save`."""
    serialization._wait_async_thread_save_ckpt()
    serialization._wait_async_process_save_ckpt()


def wait_for_operators() -> None:
    """Wait until the operators that PyNative mode has queued have run."""
    nn.cell._pynative_executor.sync()


def set_checkpoint_folder(folder: Path) -> None:
    """Set the default directory of `ModelCheckpoint`, which is the working directory when MindSpore is imported."""
    _checkpoint._cur_dir = str(folder)


def list_callbacks(manager: Any) -> list[Any]:
    """Return the callbacks of a loop's callback manager."""
    return list(manager._callbacks)


def is_callback_parameters(item: Any) -> bool:
    """Return whether this is the dict that `RunContext.original_args` returns."""
    return isinstance(item, _InternalCallbackParam)


def get_initial_step(data: ds.Dataset) -> Any:
    """Return what was passed to this dataset's `set_init_step`. `get_init_step` also looks at its inputs."""
    return data._global_step


def get_operator_seeds() -> Any:
    """Return the table from which MindSpore derives the seeds of new random operators."""
    return sys.modules["mindspore.common.seed"]._KERNEL_SEED  # a function shadows this module's name
