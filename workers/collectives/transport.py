"""The interface by which ranks exchange tensors, through the host or directly between their devices.

A transport only moves bytes. Its callers add them, in the order of workers/numerics/reduction.py.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from workers.collectives.group import Group

Parts = Mapping[int, Sequence[Any]]
"""By the peer's rank in the generation: contiguous arrays of any type, in host or device memory (`Value`)."""


class Exchange(Protocol):
    """Sends and receives in progress."""

    def wait(self) -> None:
        """Block until they, and all earlier ones of the communicator, are complete. Raises PeerLost or StepAborted."""


class Communicator(Protocol):
    """Point-to-point transfers among a fixed set of ranks."""

    def start(self, sends: Parts, receives: Parts) -> Exchange:
        """Begin to send and receive, after the device's work so far. Until `wait`, leave all these arrays alone.

        Two ranks' exchanges match in order, and their arrays in number and size. A send may complete only with its
        receive, and an exchange only after the earlier ones. Through the host, this call itself may block.
        """


class Transport:
    """The communicators of a generation. All members change from the host to HCCL together, between two steps."""

    def __init__(self, group: Group, host: Communicator) -> None:
        self.group = group
        self.host = host
        self.direct: Mapping[tuple[int, ...], Communicator] = {}
        """HCCL's communicators by their ranks, once all members use them."""

    @property
    def is_direct(self) -> bool:
        """Whether tensors move between the devices without the host."""
        return bool(self.direct)

    def get_communicator(self, ranks: tuple[int, ...]) -> Communicator:
        """Return the communicator of one of `list_communicators` (workers/numerics/mesh.py)."""
        return self.direct[ranks] if self.direct else self.host
