"""The exchange of tensor names with which a generation begins, so that its steps can send arrays without names.

Each distinct set of names is sent once. A rank keeps what it has derived from the sets until they change.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache, partial
from itertools import chain

from workers.collectives.gather import Gather, gather_distinct, number_distinct
from workers.common.wire.fingerprints import pack_names, unpack_names
from workers.common.wire.protocol import Plan
from workers.numerics.update_stats import GradientOrder, GradientTable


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

    def select_first_copies(self, names: Iterable[str]) -> frozenset[str]:
        """Return those of some state tensors of which this rank is the first holder."""
        keys = self.first_replica_keys
        return keys.intersection(names) - self.duplicates if keys else keys


class TensorNames:
    """The names of one partition's tensors."""

    def __init__(
        self, slots: Iterable[str], gradients: Iterable[str], keys: Iterable[str], untrained: Iterable[str]
    ) -> None:
        """`gradients` are those that the rank measures, and `keys` the state tensors that it can checkpoint.

        The `untrained` keys form a set of their own, because it is the same for all optimizer shards.
        """
        self._slots = pack_names(slots)
        self._gradients = sorted(gradients)
        self._keys = frozenset(keys)
        self._untrained = self._keys.intersection(untrained)
        self._find_order = lru_cache(maxsize=1)(_order_gradients)
        self._find_duplicates = lru_cache(maxsize=1)(partial(_find_duplicates, self._keys))

    def exchange(self, plan: Plan, rank: int, gather: Gather) -> GenerationTensors:
        """Exchange the names with all members."""
        replica_size = plan.layout.ranks
        keys = self._keys if rank < replica_size else frozenset[str]()
        if replica_size == 1:
            [slots] = gather_distinct(gather, rank, self._slots)
            return GenerationTensors(plan, self._local_table, slots, frozenset(), keys)
        slots, gradients, trained, untrained = gather_distinct(gather, rank, self._slots, *self.packed)
        partitions, indices = number_distinct(gradients)
        table = GradientTable(self._find_order(partitions), indices, rank, self._gradients)
        position = rank % replica_size
        earlier = frozenset((*trained[:position], *untrained[:position]))
        return GenerationTensors(plan, table, slots, self._find_duplicates(earlier), keys)

    @cached_property
    def packed(self) -> tuple[bytes, bytes, bytes]:
        """The names that only a partitioned model sends: its gradients, its other keys, and its untrained keys."""
        return pack_names(self._gradients), pack_names(self._keys - self._untrained), pack_names(self._untrained)

    @cached_property
    def _local_table(self) -> GradientTable:
        """The table of a rank that has all gradients."""
        return GradientTable(GradientOrder([self._gradients]), [0], 0, self._gradients)


def _order_gradients(partitions: tuple[bytes, ...]) -> GradientOrder:
    return GradientOrder([*map(unpack_names, partitions)])


def _find_duplicates(keys: frozenset[str], earlier: frozenset[bytes]) -> frozenset[str]:
    return keys.intersection(chain.from_iterable(map(unpack_names, earlier)))
