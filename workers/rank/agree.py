"""State synchronization at the start of a generation.

Members compare step counts and state digests. A member that is behind copies the latest state in parallel from all
peers that hold it, one slice from each. Different digests for the same step are an error.
"""

from collections.abc import Mapping, Sequence
from functools import partial

import msgspec

from workers.collectives.buffers import raw, settle
from workers.collectives.port import Group, Parcel
from workers.collectives.reduce import Reduce
from workers.errors import DivergenceError
from workers.messages.reason import Reason
from workers.numerics.flat_buffer import slices
from workers.numerics.grid import peers_of
from workers.numerics.seating import place_of
from workers.numerics.state import Array, State
from workers.rank.regroup import copies, start_of
from workers.wire.headers import Header
from workers.wire.protocol import Plan, decode, encode
from workers.wire.reports import Record


class StateExtras(msgspec.Struct, frozen=True, array_like=True):
    """The training state other than tensors.

    It includes the records, because the only member that completed the latest step may die before reporting them.
    """

    step: int
    ledger: bytes
    epoch_ledger: bytes
    evaluation: dict[str, float]
    """The metrics of the last evaluation."""
    pending: tuple[tuple[int, Record], ...]
    """Unreported records, each with the step whose commit releases it."""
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
    """Synchronize all members to the highest applied step. Raise DivergenceError if their digests differ.

    `headers` holds all members' steps and digests, and `extras` belongs to this member's state. Returns the received
    extras if this member was behind, and None otherwise.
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
        raise DivergenceError(Reason.of("refused_copy"))
    return came


def _give(state: State, group: Group, takers: Mapping[int, tuple[int, ...]], extras: StateExtras) -> None:
    """Send this rank's slice of the state to each receiver. `takers` maps receivers to their senders."""
    arrays, text = [state.arrays[name] for name in state.names], encode(extras)
    shares = {taker: _shares(arrays, sources)[sources.index(group.rank)] for taker, sources in takers.items()}
    group.exchange({taker: Parcel(text, _pieces(arrays, *share)) for taker, share in shares.items()}, {})


def _take(state: State, group: Group, sources: tuple[int, ...], *, has_state: bool) -> StateExtras:
    # Receive into a copy, so that the old state survives if a sender dies midway.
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
