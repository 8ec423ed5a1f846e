"""How do ranks get a state of which none of those that stay holds all?

So it is with ranks that were built for another layout, and where the only rank leaves that holds some part. For a
moment all of them form one group. The givers, which hold the state, say which tensors they have; each taker asks for
those that it will hold, each from one giver. It must not train, or choose layouts.
"""

import hmac
from collections.abc import Collection, Mapping, Sequence

import msgspec
import xxhash

from workers.collectives.buffers import raw, settle
from workers.collectives.port import Group, Parcel
from workers.errors import DivergenceError
from workers.numerics.state import Array, State
from workers.rank.agree import StateExtras
from workers.wire.protocol import Plan, decode, encode


class Held(msgspec.Struct, frozen=True, array_like=True):
    """What a giver has."""

    tensors: dict[str, int]
    """The bytes of each tensor."""
    extras: StateExtras


def gives(plan: Plan, host: int, address: str) -> bool:
    """Say whether a plan counts on this rank to give its state away: another rank of its host may be a taker."""
    return any((giver.host, giver.address) == (host, address) for giver in plan.givers)


def joint(plan: Plan) -> Plan:
    """Return the plan of the group in which the state changes hands: the givers first, then those that take it."""
    stays = {giver.host for giver in plan.givers if plan.counts_on(giver.host, giver.address)}
    everybody = (*plan.givers, *(member for member in plan.members if member.host not in stays))
    members = tuple(msgspec.structs.replace(member, rank=rank) for rank, member in enumerate(everybody))
    # Of another secret, so that nobody takes a connection of one of the two groups for one of the other.
    secret = hmac.digest(bytes.fromhex(plan.secret), b"handover", "sha256").hex()
    return msgspec.structs.replace(plan, members=members, secret=secret, is_grid=False, smaller=None)


def give(state: State, group: Group, takers: Sequence[int], extras: StateExtras) -> None:
    """Give each taker the tensors that it asks for."""
    held = Held({name: array.nbytes for name, array in state.arrays.items()}, extras)
    group.exchange(dict.fromkeys(takers, Parcel(encode(held))), {})
    parcels = {}
    for taker, asked in group.exchange({}, dict.fromkeys(takers, ())).items():
        tensors = _bytes(state.arrays, decode(list[str], asked.header))
        parcels[taker] = Parcel(_digest(tensors), tensors)
    group.exchange(parcels, {})


def take(state: State, group: Group, givers: Sequence[int], near: Collection[int]) -> StateExtras:
    """Fill the state with what the givers have, and return what belongs to it. `near`: those on this rank's node.

    DivergenceError when nobody has a tensor, or one arrives that is not what was sent.
    """
    came = group.exchange({}, dict.fromkeys(givers, ()))
    held = {giver: decode(Held, arrival.header) for giver, arrival in came.items()}
    asked = choose_givers(state.names, {giver: each.tensors for giver, each in held.items()}, near, group.rank)
    group.exchange({giver: Parcel(encode(names)) for giver, names in asked.items()}, {})
    places = {giver: _bytes(state.arrays, names) for giver, names in asked.items()}
    for giver, arrival in group.exchange({}, places).items():
        settle(arrival, places[giver])
        if _digest(places[giver]) != arrival.header:
            raise DivergenceError(f"tensors of rank {giver} did not arrive as they were sent")
    group.confirm()
    extras = held[givers[0]].extras
    state.step, state.ledger, state.epoch_ledger = extras.step, extras.ledger, extras.epoch_ledger
    return extras


def choose_givers(
    wanted: Sequence[str], held: Mapping[int, Mapping[str, int]], near: Collection[int], taker: int
) -> dict[int, list[str]]:
    """Choose for each tensor a giver that has it: on the taker's node if possible, and with the fewest bytes to give.

    DivergenceError when nobody has it.
    """
    asked: dict[int, list[str]] = {giver: [] for giver in held}
    load = dict.fromkeys(held, 0)
    for name in wanted:
        having = [giver for giver, tensors in held.items() if name in tensors]
        if not having:
            raise DivergenceError(f"in the layout before nobody held {name}")
        # Equally loaded ones in another order for each taker, so that not all begin with the same.
        best = min(having, key=lambda giver: (giver not in near, load[giver], (giver - taker) % len(held)))
        asked[best].append(name)
        load[best] += held[best][name]
    return asked


def _bytes(arrays: Mapping[str, Array], names: Sequence[str]) -> list[memoryview]:
    return [raw(arrays[name]) for name in names]


def _digest(tensors: Sequence[memoryview]) -> bytes:
    total = xxhash.xxh3_128()
    for tensor in tensors:
        total.update(tensor)
    return total.digest()
