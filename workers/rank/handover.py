"""In-memory state transfer from the ranks of one generation to those of the next.

This is needed when the layout changes, or when the only holder of a partition leaves. Senders (`Plan.givers`) and
receivers form a temporary group. Senders list their tensors, and a receiver requests each tensor that it lacks from one
sender. A rank that reshards within its process (resharding.py) is both. A large state moves between the
devices if HCCL is available (device_copies.py).
"""

import hmac
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING

import msgspec
import numpy as np
import xxhash

from workers.collectives.buffers import as_bytes, copy_received
from workers.collectives.group import Group, Outgoing
from workers.collectives.tree import TreeReduce
from workers.common.errors import DivergenceError
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.tensors import DeviceTensor, Readable, read_array
from workers.common.wire.protocol import Member, Plan, decode, encode
from workers.numerics.flat_buffer import aligned_zeros
from workers.numerics.grid import needs_grid
from workers.numerics.state import Array, State
from workers.rank.features.transport_switch import open_whole_communicator
from workers.rank.generation import Generation
from workers.rank.membership.device_copies import DeviceCopier, Request, create_copier
from workers.rank.membership.state_sync import StateExtras, adopt_position
from workers.rank.reconciliation import follow_reconciliation, reconcile

if TYPE_CHECKING:  # it imports MindSpore
    from workers.rank.rank_state import RankState


class SenderInventory(msgspec.Struct, frozen=True, array_like=True):
    """A sender's tensor inventory and non-tensor state."""

    tensors: dict[str, int]
    """The bytes of each tensor."""
    extras: StateExtras | None
    """Only from the first sender of a receiver that is no sender itself. They may have megabytes of records."""


@dataclass(frozen=True, slots=True)
class Handover:
    """The temporary group of a state transfer. Each process has one rank in it, and senders come first."""

    plan: Plan
    senders: range
    receivers: Mapping[int, range]
    """Each receiver with the senders that it may copy from."""

    @property
    def source_plan(self) -> Plan:
        """The senders in their own layout."""
        members = self.plan.members[: len(self.senders)]
        return msgspec.structs.replace(self.plan, members=members, layout=self.plan.given_in)

    def find_rank(self, host: int, address: str) -> int | None:
        """Return the rank of a process, or None if it takes no part."""
        return next((each.rank for each in self.plan.members if _identify(each) == (host, address)), None)


def plan_transfer(plan: Plan, *, is_in_process: bool) -> Handover:
    """Return the state transfer that precedes a generation. Senders also receive only if `is_in_process`."""
    processes = {_identify(each): each for each in plan.givers}
    processes |= {_identify(each): each for each in plan.members if _identify(each) not in processes}
    members = tuple(msgspec.structs.replace(member, rank=rank) for rank, member in enumerate(processes.values()))
    training = set(map(_identify, plan.members))
    candidates = members if is_in_process else members[len(plan.givers) :]
    receivers = _assign_senders(plan, [each for each in candidates if _identify(each) in training])
    # A derived secret keeps this group's connections distinct from the training group's.
    secret = hmac.digest(bytes.fromhex(plan.secret), b"handover", "sha256").hex()
    group_plan = msgspec.structs.replace(plan, members=members, secret=secret, is_grid=False, smaller=None)
    return Handover(group_plan, range(len(plan.givers)), receivers)


def _assign_senders(plan: Plan, receivers: Sequence[Member]) -> dict[int, range]:
    """Return each receiver's senders. In a large job they are one replica, so that its inventories list a tensor once.

    A receiver takes the replica of its own host, and the other receivers are spread over all replicas.
    """
    count = len(plan.givers)
    size = plan.given_in.ranks if needs_grid(count) else count
    replicas = [range(begin, begin + size) for begin in range(0, count, size)]
    own = {each.host: replicas[rank // size] for rank, each in enumerate(plan.givers)}
    return {each.rank: own.get(each.host, replicas[each.rank % len(replicas)]) for each in receivers}


def hand_over(rank_state: "RankState", transfer: Handover, group: Group, target: State) -> None:
    """Take part in a state transfer. A receiver fills `target`, which may be its current state."""
    state = rank_state.state
    is_sender = group.rank in transfer.senders
    applied = state.step if rank_state.holds_state else -1
    headers_only = TreeReduce(group, rank_state.engine.gradient_layout, ((0, 0),), aligned_zeros(0), (group.rank,))
    generation = Generation(rank_state, transfer.source_plan if is_sender else transfer.plan, group, headers_only)
    is_resharding = target is not state
    if not is_sender or is_resharding:
        generation.fence()
    if is_sender:
        reconcile(generation)
        held = state.describe_all(state.names)
    else:
        senders_step = follow_reconciliation(generation)
        # An outdated state is overwritten in place, so it must not be used again if the transfer fails.
        rank_state.holds_state &= state.step == senders_step
        held_names = state.arrays.keys() - state.others if rank_state.holds_state else set()
        held = state.describe_all(held_names)
    if rank_state.has_queued_saves:  # the senders may exit afterward, and their copies with them
        generation.wait_saved()
    if is_resharding:
        rank_state.engine.free_buffers()
    missing_bytes = target.count_bytes(target.arrays.keys() - held.keys()) if group.rank in transfer.receivers else 0
    with open_whole_communicator(generation, missing_bytes) as communicator:
        copier = create_copier(group, communicator, state, target)
        extras = transfer_state(transfer, group, held, rank_state.export_extras(), target, copier)
    if not is_sender:
        rank_state.adopt_extras(extras, state.step if held else applied)
    rank_state.holds_state = True


def transfer_state(  # noqa: PLR0913
    transfer: Handover,
    group: Group,
    held: Mapping[str, Readable],
    extras: StateExtras,
    target: State,
    copier: DeviceCopier | None = None,
) -> StateExtras:
    """Send from `held` and fill `target`, as far as this rank has these roles. Return the non-tensor state.

    `held` holds this rank's up-to-date tensors. They may be shared with `target`, and are never written. Raises
    DivergenceError if a tensor is missing or fails its checksum.
    """
    is_sender = group.rank in transfer.senders
    is_receiver = group.rank in transfer.receivers
    senders = [rank for rank in transfer.receivers.get(group.rank, ()) if rank != group.rank]
    receivers = [rank for rank, sources in transfer.receivers.items() if group.rank in sources and rank != group.rank]
    held_bytes = {name: array.nbytes for name, array in held.items()}
    outgoing = dict.fromkeys(receivers, Outgoing(encode(SenderInventory(held_bytes, None))))
    newcomers = [
        rank for rank in receivers if rank not in transfer.senders and transfer.receivers[rank][0] == group.rank
    ]
    outgoing |= dict.fromkeys(newcomers, Outgoing(encode(SenderInventory(held_bytes, extras))))
    received = group.exchange(outgoing, dict.fromkeys(senders, ()))
    inventories = {sender: decode(SenderInventory, message.header) for sender, message in received.items()}
    missing = [name for name in target.names if name not in held] if is_receiver else []
    sizes = {sender: each.tensors for sender, each in inventories.items()}
    requests = choose_senders(missing, sizes, set(senders) - group.far, group.rank)
    if copier is None:
        _exchange_tensors(group, held, receivers, target.arrays, requests)
    else:
        copier.copy(receivers, {sender: Request(names, {}) for sender, names in requests.items()})
    if not is_sender:
        sent_extras = inventories[senders[0]].extras
        assert sent_extras is not None, "the first sender has sent them"
        extras = sent_extras
    if is_receiver:
        _copy_unshared(held, target, copier)
        adopt_position(target, extras)
    return extras


def choose_senders(
    names: Sequence[str], sizes: Mapping[int, Mapping[str, int]], near: Collection[int], receiver: int
) -> dict[int, list[str]]:
    """Choose a sender for each tensor, preferring those on this node (`near`) and then the lowest load.

    `sizes` holds each sender's inventory. Raises DivergenceError if no sender has a tensor.
    """
    requests: dict[int, list[str]] = {sender: [] for sender in sizes}
    load = dict.fromkeys(sizes, 0)
    for name in names:
        holders = [sender for sender, tensors in sizes.items() if name in tensors]
        if not holders:
            raise DivergenceError(Reason.of("refused_unheld", name=name))
        # Break ties differently per receiver to spread the load.
        best = min(holders, key=lambda sender: (sender not in near, load[sender], (sender - receiver) % len(sizes)))
        requests[best].append(name)
        load[best] += sizes[best][name]
    return requests


def _exchange_tensors(
    group: Group,
    source: Mapping[str, Readable],
    receivers: Sequence[int],
    target: Mapping[str, Array],
    requests: Mapping[int, Sequence[str]],
) -> None:
    """Exchange requests and then tensors. Both directions share one exchange, so two ranks can swap tensors."""
    outgoing = {sender: Outgoing(encode(names)) for sender, names in requests.items()}
    replies = {}
    read = cache(lambda name: as_bytes(read_array(source[name])))  # several receivers share one download
    for receiver, request in group.exchange(outgoing, dict.fromkeys(receivers, ())).items():
        tensors = [*map(read, decode(list[str], request.header))]
        replies[receiver] = Outgoing(_digest(tensors), tensors)
    buffers = {sender: [as_bytes(target[name]) for name in names] for sender, names in requests.items()}
    for sender, reply in group.exchange(replies, buffers).items():
        copy_received(reply, buffers[sender])
        group.confirm()
        if _digest(buffers[sender]) != reply.header:
            raise DivergenceError(Reason.of("refused_handover", rank=sender))


def _copy_unshared(source: Mapping[str, Readable], target: State, copier: DeviceCopier | None) -> None:
    for name in source.keys() & target.names:
        if _share_memory(source[name], target.describe(name)):
            continue
        if copier is None:
            np.copyto(target.arrays[name], read_array(source[name]), casting="no")
        else:
            copier.target.write(name, copier.source.get_value(name))


def _share_memory(first: Readable, second: Readable) -> bool:
    if isinstance(first, DeviceTensor):
        return isinstance(second, DeviceTensor) and first.get_address() == second.get_address()
    return not isinstance(second, DeviceTensor) and np.may_share_memory(first, second)


def _identify(member: Member) -> tuple[int, str]:
    """Identify a process. In graph mode, a host may run both a rank and a standby."""
    return member.host, member.address


def _digest(tensors: Sequence[memoryview]) -> bytes:
    total = xxhash.xxh3_128()
    for tensor in tensors:
        total.update(tensor)
    return total.digest()
