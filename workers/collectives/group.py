"""The transport-independent process group interface on which the collectives are built."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol


class Outgoing(NamedTuple):
    """An outgoing message: a header and raw buffers.

    Peers may read the buffers in place, so they must not change until each peer has sent a message after its last read.
    """

    header: bytes
    buffers: Sequence[memoryview] = ()


class Received(NamedTuple):
    """A received message.

    The buffers are either the caller's receive buffers or views of the peer's shared memory. Data read from a view is
    valid only if `Group.confirm` succeeds after the last read.
    """

    header: bytes
    buffers: Sequence[memoryview]


class Group(Protocol):
    """The process group of one generation. A rank that leaves cannot rejoin it.

    workers/numerics/grid.py defines which members are connected.
    """

    @property
    def rank(self) -> int:
        """This member's rank."""
        ...

    @property
    def size(self) -> int:
        """The world size."""
        ...

    @property
    def waiting(self) -> float:
        """Total seconds that the training thread has been blocked on peers."""
        ...

    @property
    def far(self) -> frozenset[int]:
        """The members on other nodes."""
        ...

    def exchange(
        self, outgoing: Mapping[int, Outgoing], incoming: Mapping[int, Sequence[memoryview]], work: Iterable[None] = ()
    ) -> dict[int, Received]:
        """Send `outgoing` and receive into `incoming`, except where the data can be read in place.

        Advances `work` while waiting; the caller must run the remainder. Raises PeerLost if a connection closes, and
        StepAborted if the group is aborted.
        """
        ...

    def post(self, peer: int, parcel: Outgoing) -> None:
        """Send a message asynchronously."""
        ...

    def submit(self, collective: Callable[[], None]) -> None:
        """Queue a collective for the communication thread, which has the sole use of its peers until `join`.

        If it fails, later ones are skipped, and `poll` and `join` raise its error.
        """
        ...

    def join(self) -> None:
        """Wait for all submitted collectives."""
        ...

    def confirm(self) -> None:
        """Raise PeerLost if a peer left the generation while its shared memory was being read."""
        ...

    def poll(self) -> None:
        """Check for a lost peer or an abort without blocking, and raise as `exchange` would."""
        ...

    def close(self) -> None:
        """Close all connections, stop submitted collectives, and invalidate this rank's shared buffers."""
        ...
