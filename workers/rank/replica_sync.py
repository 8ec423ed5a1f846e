"""Replica synchronization for `determinism: relaxed`, where ranks may round the same update differently.

Ranks all-gather a digest of each replicated tensor, and those that differ from the tensor's last holder copy it.
Tensors are matched by name, so this covers data-parallel replicas, tensor-parallel groups and tied weights alike.

An interrupted copy needs no rollback. Only complete elements are written, each of which is some rank's result of the
same step, and the next generation synchronizes again before it uses the state.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache, partial

import msgspec
import numpy as np
import xxhash

from workers.collectives.buffers import as_bytes, copy_received
from workers.collectives.group import Group, Outgoing
from workers.collectives.reduce import Reduce
from workers.common.errors import DivergenceError, ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.headers import Header
from workers.common.wire.protocol import Plan, decode, encode
from workers.numerics.grid import peers_of
from workers.numerics.state import Array, State
from workers.rank.regroup import Start, plan_copy_rounds

CHUNK_BYTES = 8 << 20
"""Maximum bytes per exchange, which bounds the staging memory. A multiple of every element size."""
DIGEST_BYTES = 8
Holders = Mapping[tuple[str, int], Sequence[int]]
"""The ranks that hold each tensor, by its name and size in bytes."""
Rounds = tuple[Mapping[int, tuple[int, ...]], ...]
"""The rounds of a copy, each mapping a receiver to its possible senders."""


@dataclass(frozen=True, slots=True)
class Chunk:
    """The bytes [begin, end) of a tensor, and the route by which they reach the ranks that differ."""

    name: str
    begin: int
    end: int
    rounds: Rounds


def spans_classes(reduce: Reduce, header: Header, properties: Mapping[str, str]) -> bool:
    """Return to all members whether any two differ in `properties`: their numeric class and probe digests."""
    first_seen: dict[str, str] = {}
    members = (decode(dict[str, str], data) for data in _all_gather(reduce, header, encode(dict(properties))))
    for member in members:
        for key, value in member.items():
            if first_seen.setdefault(key, value) != value:
                return True
    return False


class ReplicaSync:
    """Makes the replicated tensors of one process group identical. All members must make the same calls."""

    def __init__(self, plan: Plan, group: Group, reduce: Reduce, header: Header, sizes: Mapping[str, int]) -> None:
        """Find the holders of each tensor. `sizes` gives the bytes of those for which this rank takes part."""
        self._group = group
        self._reduce = reduce
        self._header = header
        self._peers = cache(partial(peers_of, plan)) if plan.is_grid else lambda _: range(group.size)
        self._holders = find_holders(
            decode(dict[str, int], data) for data in _all_gather(reduce, header, encode(dict(sizes)))
        )
        self._names = [name for (name, _), ranks in self._holders.items() if group.rank in ranks]
        _check_connected(self._holders, self._peers)

    def synchronize(self, state: State, before_write: Callable[[], None]) -> bool:
        """Copy each tensor to the ranks on which it differs. Return to all members whether there was any."""
        own_digests = b"".join(xxhash.xxh3_64_digest(as_bytes(state.read(name))) for name in self._names)
        chunks = list(plan_chunks(self._holders, _all_gather(self._reduce, self._header, own_digests), self._peers))
        is_receiver = any(self._group.rank in copy_round for chunk in chunks for copy_round in chunk.rounds)
        if is_receiver:
            before_write()
        read = lru_cache(maxsize=1)(state.read)  # downloads an accelerator's tensor once, not for each chunk
        for batch in _batch(chunks):
            for round_index in range(max(len(chunk.rounds) for chunk in batch)):
                self._exchange(state, read, batch, round_index)
        return bool(chunks)

    def _exchange(self, state: State, read: Callable[[str], Array], batch: Sequence[Chunk], round_index: int) -> None:
        """Run one round of a batch. Ranks without a part call the group too, which numbers its exchanges."""
        rank = self._group.rank
        sent = defaultdict(list)
        targets = defaultdict(list)
        for chunk in batch:
            if round_index >= len(chunk.rounds):
                continue
            for receiver, senders in chunk.rounds[round_index].items():
                sender = senders[receiver % len(senders)]
                if rank == sender:
                    sent[receiver].append(as_bytes(read(chunk.name))[chunk.begin : chunk.end])
                elif rank == receiver:
                    targets[sender].append(as_bytes(state.arrays[chunk.name])[chunk.begin : chunk.end])
        # A message that breaks off within a float must not reach the state.
        staged = {peer: [as_bytes(np.empty(len(view), np.uint8)) for view in views] for peer, views in targets.items()}
        received = self._group.exchange({peer: Outgoing(b"", views) for peer, views in sent.items()}, staged)
        for peer, arrival in received.items():
            copy_received(arrival, staged[peer])
        self._group.confirm()
        for peer, views in targets.items():
            for view, data in zip(views, staged[peer], strict=True):
                view[:] = data


def find_holders(sizes: Iterable[Mapping[str, int]]) -> Holders:
    """Return the holders of the tensors that several ranks hold, given each rank's tensor sizes."""
    holders = defaultdict(list)
    for rank, tensors in enumerate(sizes):
        for tensor in tensors.items():
            holders[tensor].append(rank)
    return {tensor: ranks for tensor, ranks in sorted(holders.items()) if len(ranks) > 1}


def plan_chunks(holders: Holders, digests: Sequence[bytes], peers: Callable[[int], Collection[int]]) -> Iterator[Chunk]:
    """Yield the copies that make all holders equal. `digests` has each rank's digests, in the order of `holders`."""
    offsets = [0] * len(digests)
    route = cache(lambda start: tuple(plan_copy_rounds(start, peers)))
    for (name, size), ranks in holders.items():
        tensor_digests = {rank: digests[rank][offsets[rank] : offsets[rank] + DIGEST_BYTES] for rank in ranks}
        for rank in ranks:
            offsets[rank] += DIGEST_BYTES
        # The last holder's gradient is the one that was checked for overflow (step_commit.py).
        sources = tuple(rank for rank in ranks if tensor_digests[rank] == tensor_digests[ranks[-1]])
        if len(sources) < len(ranks):
            rounds = route(Start(0, sources, tuple(rank for rank in ranks if rank not in sources)))
            for begin in range(0, size, CHUNK_BYTES):
                yield Chunk(name, begin, min(begin + CHUNK_BYTES, size), rounds)


def _check_connected(holders: Holders, peers: Callable[[int], Collection[int]]) -> None:
    """Raise ProgramError if the hierarchical topology does not connect the holders of a tensor."""
    name_by_holders = {tuple(ranks): name for (name, _), ranks in holders.items()}
    for ranks, name in name_by_holders.items():
        try:
            list(plan_copy_rounds(Start(0, ranks[-1:], ranks[:-1]), peers))
        except DivergenceError as error:
            raise ProgramError(Reason.of("relaxed_unconnected", name=name)) from error


def _batch(chunks: Iterable[Chunk]) -> Iterator[list[Chunk]]:
    """Group chunks into batches of at most CHUNK_BYTES."""
    batch: list[Chunk] = []
    size = 0
    for chunk in chunks:
        if size + chunk.end - chunk.begin > CHUNK_BYTES:
            yield batch
            batch = []
            size = 0
        batch.append(chunk)
        size += chunk.end - chunk.begin
    if batch:
        yield batch


def _all_gather(reduce: Reduce, header: Header, data: bytes) -> list[bytes]:
    return [each.state for each in reduce.gather_headers(msgspec.structs.replace(header, state=data))]
