"""How do the members of a new generation come to the same state?

They compare the steps and digests of their states. Members that are behind copy the newest state, a slice from each
peer that holds it, all at the same time. Equal steps with different digests are an error. It must not train or
restore.
"""

from collections.abc import Mapping, Sequence
from functools import partial

import msgspec

from workers.collectives.buffers import raw, settle
from workers.collectives.port import Group, Parcel
from workers.collectives.reduce import Reduce
from workers.errors import DivergenceError
from workers.numerics.flat_buffer import slices
from workers.numerics.grid import peers_of
from workers.numerics.seating import place_of
from workers.numerics.state import Array, State
from workers.rank.regroup import copies, start_of
from workers.wire.headers import Header
from workers.wire.protocol import Plan, decode, encode
from workers.wire.reports import Record


class StateExtras(msgspec.Struct, frozen=True, array_like=True):
    """What belongs to a state besides its arrays.

    The records are among it, since the only member that has made the newest step may die before it reports them.
    """

    step: int
    ledger: bytes
    epoch_ledger: bytes
    evaluation: dict[str, float]
    """The metrics of the last evaluation."""
    pending: tuple[tuple[int, Record], ...]
    """Records not reported yet, each with the step that must be committed before."""
    unsaved: tuple[Record, ...]
    """Records that are in no checkpoint yet."""


def agree(
    state: State,
    group: Group,
    tree: Reduce,
    headers: Sequence[Header],
    extras: StateExtras,
    plan: Plan,
) -> StateExtras | None:
    """Bring every member to the state of the highest step. DivergenceError when states of one step differ.

    `headers`: those of all members, with the digests of their states; `applied` is -1 for a member without a state.
    `extras`: those of this member's state. A member that was behind gets those of its new state back, others None.
    """
    twins = place_of(plan, group.rank).twins
    start, header = start_of(headers, twins), headers[group.rank]
    if all(other.applied == start.step for other in headers):
        return None
    came = None
    for turn in copies(start, partial(peers_of, plan)):
        if group.rank in turn:
            came = _take(state, group, turn[group.rank], has_state=header.applied >= 0)
        elif takers := {taker: sources for taker, sources in turn.items() if group.rank in sources}:
            _give(state, group, takers, came or extras)
    digest = b"" if len(twins) == 1 else state.digest()
    after = msgspec.structs.replace(header, step=state.step, applied=state.step, state=digest)
    if start_of(tree.talk(after), twins).behind:
        raise DivergenceError("a copied state is not the state it was copied from")
    return came


def _give(state: State, group: Group, takers: Mapping[int, tuple[int, ...]], extras: StateExtras) -> None:
    """Give each taker this rank's share, of those of all its sources."""
    arrays, text = [state.arrays[name] for name in state.names], encode(extras)
    shares = {taker: _shares(arrays, sources)[sources.index(group.rank)] for taker, sources in takers.items()}
    group.exchange({taker: Parcel(text, _pieces(arrays, *share)) for taker, share in shares.items()}, {})


def _take(state: State, group: Group, sources: tuple[int, ...], *, has_state: bool) -> StateExtras:
    # The old state is overwritten only once the new one is here as a whole: its sources may die during the copy.
    target = state.copy() if has_state else state.arrays
    arrays = [target[name] for name in state.names]
    incoming = {
        source: _pieces(arrays, *share) for source, share in zip(sources, _shares(arrays, sources), strict=True)
    }
    came = group.exchange({}, incoming)
    for source, arrival in came.items():
        settle(arrival, incoming[source])
    group.confirm()
    extras = decode(StateExtras, came[sources[0]].header)
    if has_state:
        state.write(target)
    state.step, state.ledger, state.epoch_ledger = extras.step, extras.ledger, extras.epoch_ledger
    return extras


def _shares(arrays: Sequence[Array], sources: Sequence[int]) -> tuple[tuple[int, int], ...]:
    return slices(sum(array.nbytes for array in arrays), len(sources))


def _pieces(arrays: Sequence[Array], begin: int, end: int) -> list[memoryview]:
    """Return the bytes [begin, end) of all arrays, seen as one long buffer, without a copy."""
    found, offset = [], 0
    for array in arrays:
        view = raw(array)
        low, high = max(begin - offset, 0), min(end - offset, len(view))
        if low < high:
            found.append(view[low:high])
        offset += len(view)
    return found
