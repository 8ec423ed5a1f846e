"""State synchronization at the start of a generation.

Members compare step counts and state digests. A member that is behind copies the latest state in parallel from all
connected peers that hold it, one slice from each. Different digests for the same step are an error. With a direct
transport, the tensors that differ move between the devices (device_copies.py).

A rank that catches up from its peers keeps an undo log in `TMPDIR`, since its old state may be the only one left if
they fail.
"""

import io
import logging
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial

import msgspec
import numpy as np

from workers.collectives.buffers import as_bytes, copy_received
from workers.collectives.group import Group, Outgoing
from workers.collectives.reduce import Reduce
from workers.collectives.transport import Communicator
from workers.common.errors import DivergenceError
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.staging import STAGING_BYTES
from workers.common.storage.checkpoints.tensors import Readable, read_array
from workers.common.wire.headers import Header
from workers.common.wire.protocol import Plan, decode, encode
from workers.common.wire.reports import Record
from workers.numerics.flat_buffer import slices
from workers.numerics.grid import peers_of
from workers.numerics.mesh import find_groups
from workers.numerics.policies.anomalies import History
from workers.numerics.policies.early_stopping import MonitorState
from workers.numerics.state import Array, LazyArrays, State
from workers.rank.membership.device_copies import DeviceCopier, Request, create_copier
from workers.rank.membership.regroup import find_start, plan_copy_rounds

log = logging.getLogger(__name__)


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
    monitor: MonitorState = MonitorState()
    is_reproducible: bool = True
    """False if any step so far ran with `determinism: relaxed`."""
    history: History = History()
    pending_completions: tuple[int, ...] = ()


def synchronize_state(  # noqa: PLR0913
    state: State,
    group: Group,
    reduce: Reduce,
    headers: Sequence[Header],
    extras: StateExtras,
    plan: Plan,
    communicator: Communicator | None = None,
) -> StateExtras | None:
    """Synchronize all members to the highest applied step. Raise DivergenceError if their digests differ.

    `headers` holds all members' steps and digests, and `extras` belongs to this member's state. Returns the received
    extras if this member was behind, and None otherwise. `communicator` is the data-parallel group's, if it is direct.
    """
    state_peers = find_groups(plan, group.rank).state_peers
    start = find_start(headers, state_peers)
    header = headers[group.rank]
    # Test all members, not only `state_peers`. The all-gather below spans the generation, so all or none must return.
    if all(other.applied == start.step for other in headers):
        return None
    received = None
    copier = create_copier(group, communicator, state, state)
    for copy_round in plan_copy_rounds(start, partial(peers_of, plan)):
        if group.rank in copy_round:
            receive = _receive_state if copier is None else partial(_receive_directly, copier)
            received = receive(state, group, copy_round[group.rank], has_state=header.applied >= 0)
            adopt_position(state, received)
        elif receivers := {receiver: sources for receiver, sources in copy_round.items() if group.rank in sources}:
            if copier is None:
                _send_state(state, group, receivers, received or extras)
            else:
                encoded = _address_extras(group.rank, receivers, received or extras)
                group.exchange({receiver: Outgoing(data) for receiver, data in encoded.items()}, {})
                copier.copy([*receivers], {})
    digest = b"" if len(state_peers) == 1 else state.digest()
    updated_header = msgspec.structs.replace(header, step=state.step, applied=state.step, state=digest)
    if find_start(reduce.gather_headers(updated_header), state_peers).receivers:
        raise DivergenceError(Reason.of("refused_copy"))
    return received


def _address_extras(rank: int, receivers: Mapping[int, tuple[int, ...]], extras: StateExtras) -> dict[int, bytes]:
    """Return the encoded extras by receiver. They may have megabytes, so only a receiver's first sender sends them."""
    data = encode(extras)
    return {receiver: data if sources[0] == rank else b"" for receiver, sources in receivers.items()}


def _send_state(state: State, group: Group, receivers: Mapping[int, tuple[int, ...]], extras: StateExtras) -> None:
    """Send this rank's slice of the state to each receiver. `receivers` maps receivers to their senders."""
    tensors = [*state.describe_all(state.names).values()]
    encoded_extras = _address_extras(group.rank, receivers, extras)
    outgoing = {}
    for receiver, sources in receivers.items():
        begin, end = _split_bytes(tensors, sources)[sources.index(group.rank)]
        outgoing[receiver] = Outgoing(encoded_extras[receiver], _view_range(tensors, begin, end))
    group.exchange(outgoing, {})


def _receive_state(state: State, group: Group, sources: tuple[int, ...], *, has_state: bool) -> StateExtras:
    arrays: list[Readable] = [state.arrays[name] for name in state.names]
    byte_ranges = zip(sources, _split_bytes(arrays, sources), strict=True)
    incoming = {source: _view_range(arrays, begin, end) for source, (begin, end) in byte_ranges}
    # If the senders die midway, this rank's old state may be the only one left.
    with rollback_on_error([*map(read_array, arrays)] if has_state else []):
        received = group.exchange({}, incoming)
        for source, arrival in received.items():
            copy_received(arrival, incoming[source])
        group.confirm()
        return decode(StateExtras, received[sources[0]].header)


def _receive_directly(
    copier: DeviceCopier, state: State, group: Group, sources: tuple[int, ...], *, has_state: bool
) -> StateExtras:
    extras = decode(StateExtras, group.exchange({}, dict.fromkeys(sources, ()))[sources[0]].header)
    names = sorted(state.names, key=lambda name: state.describe(name).nbytes)  # dealing them in turn balances the load
    shares = {source: names[index :: len(sources)] for index, source in enumerate(sources)}
    requests = {source: Request(share, copier.target.digest_all(share)) for source, share in shares.items()}
    with ExitStack() as undo:
        if has_state:
            copier = replace(copier, before_write=lambda batch: undo.enter_context(_restoring(copier.target, batch)))
        copier.copy((), requests)
    return extras


def adopt_position(state: State, extras: StateExtras) -> None:
    """Give a state the step and the ledgers of the one that its tensors came from."""
    state.step = extras.step
    state.ledger = extras.ledger
    state.epoch_ledger = extras.epoch_ledger


def _split_bytes(arrays: Sequence[Readable], sources: Sequence[int]) -> tuple[tuple[int, int], ...]:
    return slices(sum(array.nbytes for array in arrays), len(sources))


def _view_range(tensors: list[Readable], begin: int, end: int) -> list[memoryview]:
    """Return the bytes [begin, end) of all tensors, seen as one long buffer.

    A tensor in device memory is downloaded if the range includes it, and its copy replaces it in the list.
    """
    views = []
    offset = 0
    for index, tensor in enumerate(tensors):
        low = max(begin - offset, 0)
        high = min(end - offset, tensor.nbytes)
        if low < high:
            array = read_array(tensor)
            tensors[index] = array
            views.append(as_bytes(array)[low:high])
        offset += tensor.nbytes
    return views


@contextmanager
def rollback_on_error(arrays: Sequence[Array]) -> Iterator[None]:
    """Restore the values of the arrays if the enclosed code raises.

    An undo log on local disk makes a state transfer atomic without a second copy in memory.
    """
    views = [as_bytes(array) for array in arrays]
    with write_log(views) as file:
        try:
            yield
        except BaseException:
            file.seek(0)
            for view in views:
                file.readinto(view)
            raise


@contextmanager
def _restoring(arrays: LazyArrays, names: Sequence[str]) -> Iterator[None]:
    """As `rollback_on_error`, for tensors in device memory. The host keeps no copy beyond the log."""
    with write_log([as_bytes(read_array(arrays.describe(name))) for name in names]) as file:
        try:
            yield
        except BaseException:
            file.seek(0)
            for name in names:
                array = np.empty(arrays.describe(name).shape, arrays.describe(name).dtype)
                file.readinto(as_bytes(array))
                arrays.write(name, array)
            raise


@contextmanager
def undoing(get_arrays: Callable[[], Sequence[Array]]) -> Iterator[None]:
    """Restore the values of some arrays on exit. They are looked up again, since a graph invalidates host copies."""
    with write_log([as_bytes(array) for array in get_arrays()]) as file:
        yield
        file.seek(0)
        for array in get_arrays():
            file.readinto(as_bytes(array))


def write_log(views: Sequence[memoryview]) -> io.BufferedIOBase:
    """Copy buffers into an unnamed file, or into memory if they are small or the disk is full."""
    if sum(map(len, views)) > STAGING_BYTES:
        try:
            with ExitStack() as cleanup:
                file = cleanup.enter_context(tempfile.TemporaryFile())
                file.writelines(views)
                file.flush()
                cleanup.pop_all()
                return file
        except OSError as error:
            log.warning("Muster: cannot write a temporary file (%s); copying the training state in memory", error)
    return io.BytesIO(b"".join(views))
