"""A rank's share of the moving average of the weights, which is training state like an optimizer's moments.

The update is elementwise and rounds each operation to float32, so its result does not depend on slicing.

Because the average is such state, sharding, state transfer, checkpoints, rollbacks and audits need no code for it. It
is updated outside the optimizer's graph, which stays that of a job without it.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager

import numpy as np
from mindspore import Parameter, Tensor, float32

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.device.arrays import DeviceArray, Value, make_full, make_tensor
from workers.compute.device.transfer import Transfer
from workers.compute.optimizers.memory import allocate_like
from workers.compute.optimizers.restriction import get_user_name
from workers.numerics.averaging import AVERAGE_PREFIX
from workers.numerics.state import Array

CHUNK_ELEMENTS = 1 << 16
"""The host works on pieces of this size, whose temporaries stay in the cache."""


def allocate_averages(parameters: Sequence[Parameter], previous: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return each parameter's average by its key: that of the rank's `previous` layout, or zeros to be filled."""
    for item in parameters:
        if item.dtype != float32:  # in 16 bits, rounding would remove most updates
            raise ProgramError(Reason.of("ema_dtype", name=get_user_name(item), type=str(item.dtype)))
    keyed = {AVERAGE_PREFIX + item.name: item for item in parameters}
    return {key: previous[key] if key in previous else make_tensor(allocate_like(x)) for key, x in keyed.items()}


def update_averages(transfer: Transfer, names: Sequence[str], decay: float) -> None:
    """Move the averages of these weights towards them. On a device, this neither copies to the host nor waits."""
    rate = make_full((), 1 - decay, np.float32)
    for weight, average in _list_pairs(transfer, names):
        if decay == 0:  # the formula would round
            average[...] = weight
        elif isinstance(average, DeviceArray):
            assert isinstance(weight, DeviceArray)
            average[...] = average + (weight - average) * rate
        else:
            assert isinstance(weight, np.ndarray)
            assert isinstance(rate, np.ndarray)
            _update_on_host(average.reshape(-1), weight.reshape(-1), rate)


def _update_on_host(average: Array, weight: Array, rate: Array) -> None:
    for begin in range(0, average.size, CHUNK_ELEMENTS):
        piece = slice(begin, begin + CHUNK_ELEMENTS)
        change = weight[piece] - average[piece]
        change *= rate
        average[piece] += change


@contextmanager
def swapping_averages(transfer: Transfer, names: Sequence[str]) -> Iterator[None]:
    """Exchange the values of these weights and their averages, and exchange them back however the context ends.

    Values move instead of addresses, because compiled graphs keep using the weights' memory.
    """
    with ExitStack() as undo:
        for name in names:
            _swap(transfer, name)
            undo.callback(_swap, transfer, name)
        yield


def _swap(transfer: Transfer, name: str) -> None:
    [(weight, average)] = _list_pairs(transfer, [name])
    saved = weight.copy()
    weight[...] = average
    average[...] = saved


def _list_pairs(transfer: Transfer, names: Sequence[str]) -> Iterator[tuple[Value, Value]]:
    return ((transfer.get_value(name), transfer.get_value(AVERAGE_PREFIX + name)) for name in names)
