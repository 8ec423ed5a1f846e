"""In-memory resharding: transfers training state from outgoing ranks to their replacements.

This is needed when the layout changes, or when the only holder of a partition leaves. Senders (`Plan.givers`) and
receivers form a temporary group. Senders list their tensors, and a receiver requests each tensor from one sender.
"""

import hmac
from collections.abc import Collection, Mapping, Sequence

import msgspec
import xxhash

from workers.collectives.buffers import as_bytes, copy_received
from workers.collectives.group import Group, Outgoing
from workers.errors import DivergenceError
from workers.messages.reason import Reason
from workers.numerics.state import Array, State
from workers.rank.state_sync import StateExtras
from workers.wire.protocol import Plan, decode, encode


class Inventory(msgspec.Struct, frozen=True, array_like=True):
    """A sender's tensor inventory and non-tensor state."""

    tensors: dict[str, int]
    """The bytes of each tensor."""
    extras: StateExtras


def is_sender(plan: Plan, host: int, address: str) -> bool:
    """Return whether this rank is a sender in the plan. Another rank on its host may be a receiver."""
    return any((giver.host, giver.address) == (host, address) for giver in plan.givers)


def build_transfer_plan(plan: Plan) -> Plan:
    """Return the plan of the temporary group, with senders before receivers."""
    stays = {giver.host for giver in plan.givers if plan.counts_on(giver.host, giver.address)}
    everybody = (*plan.givers, *(member for member in plan.members if member.host not in stays))
    members = tuple(msgspec.structs.replace(member, rank=rank) for rank, member in enumerate(everybody))
    # A derived secret keeps this group's connections distinct from the training group's.
    secret = hmac.digest(bytes.fromhex(plan.secret), b"handover", "sha256").hex()
    return msgspec.structs.replace(plan, members=members, secret=secret, is_grid=False, smaller=None)


def send_state(state: State, group: Group, takers: Sequence[int], extras: StateExtras) -> None:
    """Send each receiver the tensors that it requests."""
    held = Inventory({name: array.nbytes for name, array in state.arrays.items()}, extras)
    group.exchange(dict.fromkeys(takers, Outgoing(encode(held))), {})
    parcels = {}
    for taker, asked in group.exchange({}, dict.fromkeys(takers, ())).items():
        tensors = _bytes(state.arrays, decode(list[str], asked.header))
        parcels[taker] = Outgoing(_digest(tensors), tensors)
    group.exchange(parcels, {})


def receive_state(state: State, group: Group, givers: Sequence[int], near: Collection[int]) -> StateExtras:
    """Receive this rank's tensors and return the non-tensor state. `near` lists the senders on this node.

    Raises DivergenceError if a tensor is missing or fails its checksum.
    """
    received = group.exchange({}, dict.fromkeys(givers, ()))
    held = {giver: decode(Inventory, arrival.header) for giver, arrival in received.items()}
    asked = choose_senders(state.names, {giver: each.tensors for giver, each in held.items()}, near, group.rank)
    group.exchange({giver: Outgoing(encode(names)) for giver, names in asked.items()}, {})
    places = {giver: _bytes(state.arrays, names) for giver, names in asked.items()}
    for giver, arrival in group.exchange({}, places).items():
        copy_received(arrival, places[giver])
        if _digest(places[giver]) != arrival.header:
            raise DivergenceError(Reason.of("refused_handover", rank=giver))
    group.confirm()
    extras = held[givers[0]].extras
    state.step, state.ledger, state.epoch_ledger = extras.step, extras.ledger, extras.epoch_ledger
    return extras


def choose_senders(
    wanted: Sequence[str], held: Mapping[int, Mapping[str, int]], near: Collection[int], taker: int
) -> dict[int, list[str]]:
    """Choose a sender for each tensor, preferring the same node and then the lowest load.

    Raises DivergenceError if no sender has a tensor.
    """
    asked: dict[int, list[str]] = {giver: [] for giver in held}
    load = dict.fromkeys(held, 0)
    for name in wanted:
        having = [giver for giver, tensors in held.items() if name in tensors]
        if not having:
            raise DivergenceError(Reason.of("refused_unheld", name=name))
        # Break ties differently per receiver to spread the load.
        best = min(having, key=lambda giver: (giver not in near, load[giver], (giver - taker) % len(held)))
        asked[best].append(name)
        load[best] += held[best][name]
    return asked


def _bytes(arrays: Mapping[str, Array], names: Sequence[str]) -> list[memoryview]:
    return [as_bytes(arrays[name]) for name in names]


def _digest(tensors: Sequence[memoryview]) -> bytes:
    total = xxhash.xxh3_128()
    for tensor in tensors:
        total.update(tensor)
    return total.digest()
