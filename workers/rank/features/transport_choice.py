"""Pure rules by which the members of a process group choose the host or HCCL, and decide how long to wait for HCCL."""

from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

from workers.common.messages.reason import Json, Reason
from workers.common.wire.hccl import CheckedScope
from workers.common.wire.protocol import TransportChoice

MIN_AWAITED_BYTES = 1 << 30
"""Fewer bytes pass through the host in less time than HCCL takes to start."""
HOST_BYTES_PER_SECOND = 1e9
"""An estimate for a download, an exchange and an upload together."""
SETUP_SHARE = 5
"""The set-up timeout as a multiple of `limits.step`. By default it exceeds twice HCCL's connection timeout of 140 s."""
COPY_WAIT_SHARE = 1 / 4
"""The wait of `transport: hccl` before a state copy, as a multiple of `limits.step`, which limits a whole handover."""
MAX_AWAITED_FAILURES = 3
"""After this many failed set-ups in a row, members no longer wait for the next one."""
FIRST_RETRY_SECONDS = 60
MAX_RETRY_SECONDS = 3600


class Why(msgspec.Struct, frozen=True, array_like=True):
    """A message with its code, as members exchange it."""

    text: str = ""
    parts: Json | None = None

    @classmethod
    def of(cls, reason: Reason) -> "Why":
        """Convert a message."""
        return cls(str(reason), reason.parts)

    @property
    def reason(self) -> Reason:
        """The message."""
        return Reason(self.text, self.parts)


class Offer(msgspec.Struct, frozen=True):
    """What a member knows about its own use of HCCL."""

    choice: TransportChoice
    node: str
    device: str
    """The NPU's number on the node."""
    scope: str = "none"
    """Where the node has passed `muster doctor`."""
    unchecked: Why = Why()
    """Why that scope is not wider."""
    obstacle: Why = Why()
    """Why the member cannot use HCCL at all."""
    failed_setups: int = 0
    """Since the last one that succeeded."""
    failure: Why = Why()
    """Why the job does not try HCCL again."""
    is_blocked: bool = False
    """Whether an earlier set-up still occupies HCCL."""
    address: str = ""
    """Its listener for the side channel."""
    size: int = 0
    """The bytes that it is about to move."""
    uncovered: dict[CheckedScope, Why] = {}
    """The scopes in which the node has passed only with fewer ranks than the group has."""
    allows_stream_waits: bool = False


@dataclass(frozen=True, slots=True)
class Decision:
    """Whether to open HCCL's communicators, and why."""

    is_direct: bool
    why: Reason


def choose_transport(offers: Sequence[Offer]) -> Decision:
    """Decide from the offers of all members, in rank order."""
    if any(offer.choice == "host" for offer in offers):
        return Decision(False, Reason.of("transport_set", value="host"))
    for rank, offer in enumerate(offers):
        if offer.failure.text:
            return Decision(False, offer.failure.reason)
        if offer.obstacle.text:
            return Decision(False, Reason.of("of_rank", rank=rank, why=offer.obstacle.reason))
    if len({(offer.node, offer.device) for offer in offers}) < len(offers):
        return Decision(False, Reason.of("transport_needs_whole_npus"))
    if all(offer.choice == "hccl" for offer in offers):
        return Decision(True, Reason.of("transport_set", value="hccl"))
    spans_nodes = len({offer.node for offer in offers}) > 1
    for offer in offers:
        if offer.scope != "cluster" and (spans_nodes or offer.scope != "node"):
            return Decision(False, offer.unchecked.reason)
        if why := offer.uncovered.get("cluster" if spans_nodes else "node"):
            return Decision(False, why.reason)
    return Decision(True, Reason.of("transport_checked"))


def choose_wait_seconds(offers: Sequence[Offer], size: int, asked_seconds: float) -> float:
    """Return how long to wait for the set-up instead of moving `size` bytes through the host.

    A job that asks for HCCL waits at least `asked_seconds`, unless a blocked earlier set-up may take minutes.
    """
    if any(offer.failed_setups >= MAX_AWAITED_FAILURES for offer in offers):
        return 0.0
    seconds = size / HOST_BYTES_PER_SECOND if size >= MIN_AWAITED_BYTES else 0.0
    is_asked = all(offer.choice == "hccl" and not offer.is_blocked for offer in offers)
    return max(seconds, asked_seconds) if is_asked else seconds


def choose_retry_seconds(failed_setups: int) -> int:
    """Return the time after which a generation repeats a failed set-up. It doubles with each failure."""
    return min(FIRST_RETRY_SECONDS << (failed_setups - 1), MAX_RETRY_SECONDS)


def is_worth_waiting(offers: Sequence[Offer]) -> bool:
    """Return whether any member would wait for HCCL. Otherwise a temporary group ends before it could use it."""
    return any(choose_wait_seconds(offers, offer.size, 1.0) > 0 for offer in offers)
