"""The communicator that moves tensors through host memory."""

import numpy as np

from workers.collectives.buffers import as_bytes, copy_received
from workers.collectives.group import Group, Outgoing
from workers.collectives.transport import Parts
from workers.compute.device.arrays import DeviceArray, Value, to_host
from workers.numerics.state import Array


class HostCommunicator:
    """See Communicator. An exchange is complete when `start` returns, and uses the generation's connections."""

    def __init__(self, group: Group) -> None:
        self._group = group

    def start(self, sends: Parts, receives: Parts) -> "HostCommunicator":
        """See Communicator.start."""
        outgoing = {peer: Outgoing(b"", [as_bytes(to_host(item)) for item in items]) for peer, items in sends.items()}
        arrays = {peer: [*map(_stage, items)] for peer, items in receives.items()}
        places = {peer: [*map(as_bytes, items)] for peer, items in arrays.items()}
        for peer, arrival in self._group.exchange(outgoing, places).items():
            copy_received(arrival, places[peer])
        self._group.confirm()
        for peer, items in receives.items():
            for item, array in zip(items, arrays[peer], strict=True):
                if item is not array:
                    item[...] = array
        return self

    def wait(self) -> None:
        """See Exchange.wait."""


def _stage(value: Value) -> Array:
    return np.empty(value.shape, value.dtype) if isinstance(value, DeviceArray) else value
