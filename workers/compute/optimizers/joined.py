"""Optimizer updates on parameters reassembled from the slices of `ctx.slice`.

This is needed for optimizers that are not elementwise, such as those with trust ratios or factored moments.
"""

from collections.abc import Callable, Sequence
from typing import Any

from mindspore import Parameter, Tensor, nn, ops

from workers.compute.cells.graphs import Apply
from workers.compute.optimizers.restriction import get_user_name
from workers.compute.tensor_parallel.sliced_layers import get_slice_info


class JoinedApply(nn.Cell):  # type: ignore[misc]
    """Concatenates the slices into the user's parameters, updates those, and copies the result back.

    It takes the gradients of `local`. The slices remain the state; the sliced parameters of `whole` are scratch memory.
    """

    def __init__(self, apply: Apply, whole: Sequence[Parameter], local: Sequence[Parameter]) -> None:
        super().__init__()
        indices: dict[str, list[int]] = {}
        for index, item in enumerate(local):
            indices.setdefault(get_user_name(item), []).append(index)
        self.update = _make_update(apply.update, [_make_copiers(item, local, indices[item.name]) for item in whole])

    def construct(self, *gradients: Tensor) -> Any:
        """Return a tensor that is available once the update is complete."""
        return self.update(gradients)


Copiers = tuple[Callable[..., Tensor], Callable[[], None] | None]


def _make_copiers(whole: Parameter, local: Sequence[Parameter], indices: Sequence[int]) -> Copiers:
    """Return one function that joins a parameter and returns its gradient, and one that splits it again."""
    first = indices[0]
    found = sorted((info.offset, info.axis, index) for index in indices if (info := get_slice_info(local[index])))

    def pick(gradients: tuple[Tensor, ...]) -> Tensor:
        return gradients[first]

    if not found:
        return pick, None
    axis = found[0][1]
    order = tuple(index for _, _, index in found)
    slices = tuple(local[index] for index in order)
    sizes = tuple(item.shape[axis] for item in slices)

    def join(gradients: tuple[Tensor, ...]) -> Tensor:
        ops.Assign()(whole, ops.concat(slices, axis))
        return ops.concat([gradients[index] for index in order], axis)

    def split() -> None:
        for index, values in enumerate(ops.split(whole, sizes, axis)):
            ops.Assign()(slices[index], values)

    return join, split


def _make_update(update: Callable[..., Any], copiers: Sequence[Copiers]) -> Callable[..., Any]:
    joins = tuple(join for join, _ in copiers)
    splits = tuple(split for _, split in copiers if split is not None)

    def update_whole(gradients: tuple[Tensor, ...]) -> Any:
        result = update(tuple([join(gradients) for join in joins]))
        for split in splits:
            split()
        return result

    return update_whole
