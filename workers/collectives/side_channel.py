"""A second process group of the same members, over which background threads set up HCCL and detect its stalls.

A transfer that waits for a slow or compiling peer looks the same as one that will never end. It has stalled only if no
member is working, which the members tell each other in a heartbeat.

If all members wait for `limits.step`, plus 10 s per GB in flight, the generation ends and the job uses the host.
Heartbeats are merged in each round instead of gathered, so their size does not grow with the ranks.
"""

from collections.abc import Iterable, Sequence
from datetime import timedelta
from itertools import count
from typing import TypeVar

import msgspec

from workers.collectives.group import SILENCE_POLL_SECONDS, Group, Outgoing
from workers.collectives.links import AbortSignal, Listener
from workers.collectives.rendezvous import form_group
from workers.common.wire.protocol import Member, Plan, decode, encode
from workers.numerics.grid import distances, needs_grid

HEARTBEAT_SECONDS = 1.0
MIN_WORK_SECONDS = 2 * SILENCE_POLL_SECONDS
"""Less time outside of waits is no sign of work, because `Group.waiting` is updated only once per poll."""
MIN_STALL_SECONDS = 2 * MIN_WORK_SECONDS
MIN_BYTES_PER_SECOND = 100e6
"""A transfer gets the time that it would take at this rate, in addition to the timeout."""
RENDEZVOUS_TIMEOUT = timedelta(days=1)
"""The caller has its own timeout, and aborts the rendezvous."""
Ranks = tuple[int, ...]
Value = TypeVar("Value")


def form_side_channel(plan: Plan, rank: int, addresses: Sequence[str], listener: Listener, abort: AbortSignal) -> Group:
    """Connect the members of a plan at other addresses, and close the listener."""
    members = tuple(Member(index, index, address, 0, 0) for index, address in enumerate(addresses))
    side = Plan(plan.job, plan.generation, plan.term, members, plan.secret, None, is_grid=needs_grid(len(members)))
    with listener.socket:
        return form_group(side, rank, listener, RENDEZVOUS_TIMEOUT, abort)


def all_gather(group: Group, value: Value, kind: type[Value]) -> list[Value]:
    """Return all members' values in rank order, by dissemination, for which a grid has the connections."""
    gathered = [encode(value)]
    for offsets in distances(group.size):
        for offset, message in zip(offsets, _disseminate(group, offsets, encode(gathered)), strict=True):
            gathered += decode(list[bytes], message)[: group.size - offset]
    return [decode(kind, gathered[(group.rank - rank) % group.size]) for rank in range(group.size)]


def _disseminate(group: Group, offsets: Sequence[int], message: bytes) -> list[bytes]:
    """Send a message to the ranks that are `offsets` ahead, and return those of the ranks that are as far behind."""
    receivers = [(group.rank + offset) % group.size for offset in offsets]
    senders = [(group.rank - offset) % group.size for offset in offsets]
    received = group.exchange(dict.fromkeys(receivers, Outgoing(message)), dict.fromkeys(senders, ()))
    return [received[sender].header for sender in senders]


def gather_communicators(group: Group, own: Sequence[Ranks]) -> list[Ranks]:
    """Return all members' communicators. Only its first rank sends each, or the messages would grow with ranks²."""
    rooted = tuple(ranks for ranks in own if ranks[0] == group.rank)
    return [ranks for each in all_gather(group, rooted, tuple[Ranks, ...]) for ranks in each]


def schedule_rounds(communicators: Iterable[Ranks]) -> list[list[Ranks]]:
    """Return rounds in which each rank opens at most one communicator, because HCCL's set-up is serial per device."""
    rounds: dict[int, list[Ranks]] = {}
    busy: set[tuple[int, int]] = set()
    for ranks in sorted(set(communicators), key=lambda ranks: (-len(ranks), ranks)):
        number = next(number for number in count() if busy.isdisjoint((number, rank) for rank in ranks))
        busy.update((number, rank) for rank in ranks)
        rounds.setdefault(number, []).append(ranks)
    return [rounds[number] for number in sorted(rounds)]


class Heartbeat(msgspec.Struct, frozen=True, array_like=True):
    """What a member's training thread does."""

    is_blocked: bool
    """Whether it has only waited for peers throughout the timeout."""
    awaits_transfer: bool


def agree_on_stall(group: Group, heartbeat: Heartbeat) -> bool:
    """Return to all members whether a transfer does not end although none has anything else to do.

    Each round merges the heartbeats, so a message has the same size for any number of members.
    """
    for offsets in distances(group.size):
        known = [heartbeat, *(decode(Heartbeat, each) for each in _disseminate(group, offsets, encode(heartbeat)))]
        heartbeat = Heartbeat(all(each.is_blocked for each in known), any(each.awaits_transfer for each in known))
    return heartbeat.is_blocked and heartbeat.awaits_transfer


class BlockedClock:
    """Counts the heartbeats since the training thread last worked. Unlike seconds, they exclude a node's own pauses."""

    def __init__(self, timeout_seconds: float) -> None:
        self.timeout_seconds = max(timeout_seconds, MIN_STALL_SECONDS)
        self._worked_seconds = 0.0
        self._awaited: int | None = None
        self._heartbeats = 0

    def sample(self, worked_seconds: float, awaited: int | None, size: int) -> Heartbeat:
        """Take the time spent outside of waits so far, the number of the awaited transfer, and the bytes in flight."""
        self._heartbeats += 1
        if worked_seconds - self._worked_seconds > MIN_WORK_SECONDS or awaited != self._awaited:
            self._worked_seconds = worked_seconds
            self._awaited = awaited
            self._heartbeats = 0
        is_blocked = self._heartbeats * HEARTBEAT_SECONDS >= self.timeout_seconds + size / MIN_BYTES_PER_SECOND
        return Heartbeat(is_blocked, awaited is not None)
