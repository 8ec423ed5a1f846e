"""Mapping of the optimizer state in checkpoints of earlier releases to the current optimizer's tensors.

Those releases built each optimizer from one rank's parameters only, so the stored names can differ.

If the stored parameter groups are numbered differently, the program's learning rates apply. Factored moments of slices,
and slice state that is named by position, cannot be converted; the restore fails and names the tensors.
"""

import re
from collections.abc import Iterable, Mapping

from workers.numerics.state import Array, State

RATE = "optimizer/learning_rate"
GROUP_RATE = f"{RATE}_group_"
HYPERPARAMETER = re.compile(r"optimizer/(.*\.)?(learning_rate|momentum)(_group_\d+)?(\.\d+)?$")
"""The names under which MindSpore's optimizers keep hyperparameters in tensors."""
SCRIPT_OUTPUTS = "extra/muster_history", "optimizer/muster_outputs"
"""The recent outputs of an elastic script's training cell. No update depends on them."""
Shapes = Mapping[str, tuple[int, ...]]


def map_stored_tensors(stored: Shapes, state: State, kept: Iterable[str] = ()) -> tuple[dict[str, Array], set[str]]:
    """Return the views of the state to fill, by their names in a checkpoint, and the stored names to ignore.

    The tensors in `kept` have their stored values already.
    """
    ignored = {*kept, *_find_renumbered_rates(stored, state), *_find_reshaped_rates(stored, state)}
    ignored |= _find_new_script_state(stored, state)
    targets: dict[str, Array] = {}
    for name in sorted(set(state.names) - ignored):
        array = state.arrays[name]
        may_be_sliced = name.startswith("optimizer/") and name not in stored
        targets |= _split_into_slices(stored, name, array) if may_be_sliced else {name: array}
    return targets, ignored


def _find_renumbered_rates(stored: Shapes, state: State) -> set[str]:
    """Return all group learning rates if the stored ones were numbered per rank or per slice. They are not restored."""
    found = {name for name in stored if name.startswith(GROUP_RATE)}
    expected = {name for name in state.unsharded_optimizer if name.startswith(GROUP_RATE)}
    are_renumbered = found and expected and found != expected
    return found | expected if are_renumbered else set()


def _find_reshaped_rates(stored: Shapes, state: State) -> set[str]:
    """Return the learning rates whose length or form (number, list or cell) has changed. They are not restored."""
    shapes = {name: state.describe(name).shape for name in state.names if name.startswith(RATE)}
    return {name for name in (*shapes, *stored) if name.startswith(RATE) and shapes.get(name) != stored.get(name)}


def _find_new_script_state(stored: Shapes, state: State) -> set[str]:
    """Return the state of an elastic script that release 0.6.0 did not store. It keeps its initial values.

    That release recorded only the tensors among the cell's outputs, and no parameters of `jit_class` objects.
    """
    if SCRIPT_OUTPUTS[0] not in stored or SCRIPT_OUTPUTS[0] not in state.names:
        return set()
    shared = (name for name in SCRIPT_OUTPUTS if name in stored and name in state.names)
    reshaped = {name for name in shared if stored[name] != state.describe(name).shape}
    return reshaped | {name for name in state.names if name.startswith("extra/") and name not in stored}


def _split_into_slices(stored: Shapes, name: str, array: Array) -> dict[str, Array]:
    """Return views for `NAME.OFFSET` tensors, for an optimizer that updates whole tensors under `ctx.slice`."""
    first = stored.get(f"{name}.0")
    if not first or len(first) != array.ndim:
        return {name: array}
    axis = next((axis for axis, size in enumerate(array.shape) if size != first[axis]), 0)
    views: dict[str, Array] = {}
    offset = 0
    while (key := f"{name}.{offset}") in stored and key not in views:
        end = offset + stored[key][axis]
        views[key] = array.swapaxes(0, axis)[offset:end].swapaxes(0, axis)
        offset = end
    return views if offset == array.shape[axis] else {name: array}
