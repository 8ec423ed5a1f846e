"""The exchange of tensor names with which a generation begins, so that its steps can send arrays without names.

Each distinct set of names is sent once. A rank keeps what it has derived from the sets until they change.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import chain

from workers.collectives.gather import Gather, gather_distinct, number_distinct
from workers.common.wire.fingerprints import pack_names, unpack_names
from workers.common.wire.protocol import Plan
from workers.numerics.update_stats import GradientNames, GradientOrder, GradientTable


@dataclass(frozen=True, slots=True)
class GenerationTensors:
    """What a rank knows about the tensors of all members."""

    plan: Plan
    table: GradientTable
    slots: Sequence[bytes]
    """The packed names of each member's gradient slots."""
    duplicates: frozenset[str]
    """This rank's state tensors that an earlier position in the layout also has."""
    first_replica_keys: frozenset[str]
    """This rank's state tensors, or none outside the first replica."""
    trained: Sequence[bytes]
    """The packed names of each member's state tensors, except for its frozen weights."""
    untrained: Sequence[bytes]
    """The packed names of each member's frozen weights."""

    def select_first_copies(self, names: Iterable[str]) -> frozenset[str]:
        """Return those of some state tensors of which this rank is the first holder."""
        keys = self.first_replica_keys
        return keys.intersection(names) - self.duplicates if keys else keys


class TensorNames:
    """The names of one partition's tensors, packed before the rank joins a group, which would have to wait for it."""

    def __init__(
        self, slots: Iterable[str], gradients: Sequence[str], keys: Iterable[str], untrained: Iterable[str]
    ) -> None:
        """`gradients` are those that the rank measures, and `keys` the state tensors that it can checkpoint.

        The `untrained` keys form a set of their own, because it is the same for all optimizer shards.
        """
        self._gradients = GradientNames(gradients)
        self._keys = frozenset(keys)
        untrained = self._keys.intersection(untrained)
        self._packed = [*map(pack_names, (slots, gradients, self._keys - untrained, untrained))]
        self._local_table = GradientTable(GradientOrder([sorted(gradients)]), [0], 0, self._gradients)
        self._find_order = lru_cache(maxsize=1)(_order_gradients)
        self._find_duplicates = lru_cache(maxsize=1)(partial(_find_duplicates, self._keys))

    def exchange(self, plan: Plan, rank: int, gather: Gather) -> GenerationTensors:
        """Exchange the names with all members."""
        keys = self._keys if rank < plan.layout.ranks else frozenset[str]()
        if plan.layout.ranks == 1:  # each rank has all gradients, and needs no peer's statistics
            [slots] = gather_distinct(gather, rank, self._packed[0])
            copies = ([names] * len(slots) for names in self._packed[2:])
            return GenerationTensors(plan, self._local_table, slots, frozenset(), keys, *copies)
        slots, gradients, trained, untrained = gather_distinct(gather, rank, *self._packed)
        partitions, indices = number_distinct(gradients)
        table = GradientTable(self._find_order(partitions), indices, rank, self._gradients)
        position = rank % plan.layout.ranks
        earlier = frozenset((*trained[:position], *untrained[:position]))
        return GenerationTensors(plan, table, slots, self._find_duplicates(earlier), keys, trained, untrained)


def _order_gradients(partitions: tuple[bytes, ...]) -> GradientOrder:
    return GradientOrder([*map(unpack_names, partitions)])


def _find_duplicates(keys: frozenset[str], earlier: frozenset[bytes]) -> frozenset[str]:
    return keys.intersection(chain.from_iterable(map(unpack_names, earlier)))
