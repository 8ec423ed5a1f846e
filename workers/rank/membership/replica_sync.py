"""Replica synchronization for `determinism: relaxed`, where ranks may round the same update differently.

Ranks all-gather a digest of each replicated tensor, and those that differ from the tensor's last holder copy it.
Tensors are matched by name, so this covers data-parallel replicas, tensor-parallel groups and tied weights alike.

An interrupted copy needs no rollback. Only complete elements are written, each of which is some rank's result of the
same step, and the next generation synchronizes again before it uses the state.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache, partial

import numpy as np
import xxhash

from workers.collectives.buffers import as_bytes, copy_received
from workers.collectives.gather import gather_bytes, gather_distinct, number_distinct
from workers.collectives.group import Group, Outgoing
from workers.collectives.reduce import Reduce
from workers.common.errors import DivergenceError, ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.headers import Header
from workers.common.wire.protocol import Plan, decode, encode
from workers.numerics.grid import peers_of
from workers.numerics.state import Array, State
from workers.rank.membership.regroup import Start, plan_copy_rounds

CHUNK_BYTES = 8 << 20
"""Maximum bytes per exchange, which bounds the staging memory. A multiple of every element size."""
DIGEST_BYTES = 8
Rounds = tuple[Mapping[int, tuple[int, ...]], ...]
"""The rounds of a copy, each mapping a receiver to its possible senders."""


@dataclass(frozen=True, slots=True)
class Chunk:
    """The bytes [begin, end) of a tensor, and the route by which they reach the ranks that differ."""

    name: str
    begin: int
    end: int
    rounds: Rounds


@dataclass(frozen=True, slots=True)
class Holders:
    """The holders of the tensors that several ranks hold. Ranks with the same tensors have the same partition."""

    partitions: Sequence[int]
    """Each rank's partition."""
    tensors: Mapping[tuple[str, int], tuple[int, ...]]
    """The partitions that hold each tensor, by its name and size in bytes."""

    def list_ranks(self, partitions: Collection[int]) -> tuple[int, ...]:
        """Return the ranks of some partitions."""
        wanted = set(partitions)
        return tuple(rank for rank, partition in enumerate(self.partitions) if partition in wanted)


def spans_classes(reduce: Reduce, header: Header, rank: int, properties: Mapping[str, str]) -> bool:
    """Return to all members whether any two differ in `properties`: their numeric class and probe digests."""
    first_seen: dict[str, str] = {}
    [members] = gather_distinct(partial(gather_bytes, reduce, header), rank, encode(dict(properties)))
    for data in set(members):
        for key, value in decode(dict[str, str], data).items():
            if first_seen.setdefault(key, value) != value:
                return True
    return False


class ReplicaSync:
    """Makes the replicated tensors of one process group identical. All members must make the same calls."""

    def __init__(self, plan: Plan, group: Group, reduce: Reduce, header: Header, sizes: Mapping[str, int]) -> None:
        """Find the holders of each tensor. `sizes` gives the bytes of those for which this rank takes part."""
        self._group = group
        self._gather = partial(gather_distinct, partial(gather_bytes, reduce, header), group.rank)
        self._peers = cache(partial(peers_of, plan)) if plan.is_grid else lambda _: range(group.size)
        self._holders = find_holders(self._gather(encode(sorted(sizes.items())))[0])
        own = self._holders.partitions[group.rank]
        self._names = [name for (name, _), partitions in self._holders.tensors.items() if own in partitions]
        _check_connected(self._holders, self._peers)

    def synchronize(self, state: State, before_write: Callable[[], None]) -> bool:
        """Copy each tensor to the ranks on which it differs. Return to all members whether there was any."""
        own_digests = b"".join(xxhash.xxh3_64_digest(as_bytes(state.read(name))) for name in self._names)
        chunks = list(plan_chunks(self._holders, self._gather(own_digests)[0], self._peers))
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


def find_holders(sizes: Sequence[bytes]) -> Holders:
    """Return the holders of the tensors that several ranks hold, given each rank's encoded names and sizes."""
    distinct, indices = number_distinct(sizes)
    rank_counts = Counter(indices)
    holders = defaultdict[tuple[str, int], list[int]](list)
    for partition, data in enumerate(distinct):
        for tensor in decode(list[tuple[str, int]], data):
            holders[tensor].append(partition)
    replicated = sorted(tensor for tensor, each in holders.items() if len(each) > 1 or rank_counts[each[0]] > 1)
    return Holders(indices, {tensor: tuple(holders[tensor]) for tensor in replicated})


def plan_chunks(holders: Holders, digests: Sequence[bytes], peers: Callable[[int], Collection[int]]) -> Iterator[Chunk]:
    """Yield the copies that make all holders equal. `digests` has each rank's digests, in the order of `holders`."""
    # Ranks with the same partition and digests are compared once, as the last of them.
    by_rank = [*zip(holders.partitions, digests, strict=True)]
    last_ranks = {variant: rank for rank, variant in enumerate(by_rank)}
    compared = defaultdict[int, list[int]](list)
    for (partition, _), rank in last_ranks.items():
        compared[partition].append(rank)

    @cache
    def route(partitions: tuple[int, ...], equal: frozenset[int]) -> Rounds:
        ranks = holders.list_ranks(partitions)
        sources = tuple(rank for rank in ranks if last_ranks[by_rank[rank]] in equal)
        receivers = tuple(rank for rank in ranks if last_ranks[by_rank[rank]] not in equal)
        return tuple(plan_copy_rounds(Start(0, sources, receivers), peers))

    offsets = dict.fromkeys(compared, 0)
    for (name, size), partitions in holders.tensors.items():
        found: dict[int, bytes] = {}
        for partition in partitions:
            offset = offsets[partition]
            found |= {rank: digests[rank][offset : offset + DIGEST_BYTES] for rank in compared[partition]}
            offsets[partition] += DIGEST_BYTES
        # The last holder's gradient is the one that was checked for overflow (update_stats.py).
        wanted = found[max(found)]
        equal = frozenset(rank for rank, digest in found.items() if digest == wanted)
        if len(equal) < len(found):
            for begin in range(0, size, CHUNK_BYTES):
                yield Chunk(name, begin, min(begin + CHUNK_BYTES, size), route(partitions, equal))


def _check_connected(holders: Holders, peers: Callable[[int], Collection[int]]) -> None:
    """Raise ProgramError if the hierarchical topology does not connect the holders of a tensor."""
    name_by_partitions = {partitions: name for (name, _), partitions in holders.tensors.items()}
    for partitions, name in name_by_partitions.items():
        ranks = holders.list_ranks(partitions)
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
