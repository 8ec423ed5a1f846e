"""The hyperparameters that an optimizer keeps in tensors, and that checkpoints therefore contain."""

from collections.abc import Collection

import numpy as np
from mindspore import Parameter, nn

from workers.compute.internals.optimizers import is_rate_list
from workers.compute.optimizers.adamw import AdamW
from workers.numerics.optimizer_state import HYPERPARAMETER
from workers.numerics.state import Setting


def read_settings(optimizer: nn.Optimizer, weights: Collection[str]) -> dict[str, Setting]:
    """Return the learning rate lists and the scalars of an unsharded optimizer that has not run yet, by state key."""
    cells = [cell for _, cell in optimizer.cells_and_names()]
    lists = {id(cell.learning_rate) for cell in cells if is_rate_list(cell)}
    classes = {type(cell) for cell in cells if isinstance(cell, nn.Optimizer)}
    is_builtin = all(each is AdamW or each.__module__.startswith("mindspore.") for each in classes)
    settings, suffixes = {}, tuple(f"{mark}{name}" for name in weights for mark in "._")
    for item in optimizer.get_parameters():
        is_shared_scalar = item.size == 1 and item.name not in weights and not item.name.endswith(suffixes)
        if (is_shared_scalar or id(item) in lists) and isinstance(value := _read_initial_value(item), np.ndarray):
            key = f"optimizer/{item.name}"
            is_constant = id(item) in lists or (is_builtin and HYPERPARAMETER.match(key) is not None)
            settings[key] = Setting(np.broadcast_to(value, item.shape).copy(), is_constant)
    return settings


def _read_initial_value(parameter: Parameter) -> object:
    """Never run an initializer, because that would advance the seeds of later ones."""
    if hasattr(parameter, "initial_value"):
        return parameter.initial_value
    return parameter.asnumpy() if parameter.init is None else None
