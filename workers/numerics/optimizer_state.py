"""Migration of optimizer state from releases in which the optimizer factory saw only one rank's parameters."""

from collections.abc import Mapping

import numpy as np

from workers.numerics.state import Array, State

GROUP_RATE = "optimizer/learning_rate_group_"


def migrate_optimizer_state(stored: Mapping[str, Array], state: State) -> dict[str, Array]:
    """Return a checkpoint's tensors under the names that `state` uses. Other mismatches are left to State.write."""
    tensors = dict(stored)
    _replace_group_rates(tensors, state)
    for name in state.names:
        if name.startswith("optimizer/") and name not in tensors:
            _join_slices(tensors, name, state.arrays[name].shape)
    return tensors


def _replace_group_rates(tensors: dict[str, Array], state: State) -> None:
    """Keep the program's learning rates if the stored groups were numbered per rank or per slice."""
    stored = {name for name in tensors if name.startswith(GROUP_RATE)}
    expected = {name for name in state.unsharded_optimizer if name.startswith(GROUP_RATE)}
    if stored and expected and stored != expected:
        for name in stored:
            del tensors[name]
        tensors.update({name: state.arrays[name] for name in expected.intersection(state.names)})


def _join_slices(tensors: dict[str, Array], name: str, shape: tuple[int, ...]) -> None:
    """Concatenate `NAME.OFFSET` tensors, for an optimizer that updates whole tensors under `ctx.slice`."""
    first = tensors.get(f"{name}.0")
    if first is None or not shape or first.ndim != len(shape):
        return
    axis = next((axis for axis, size in enumerate(shape) if size != first.shape[axis]), 0)
    slices, offset = list[Array](), 0
    while (key := f"{name}.{offset}") in tensors:
        slices.append(tensors.pop(key))
        offset += slices[-1].shape[axis]
    tensors[name] = np.concatenate(slices, axis)
