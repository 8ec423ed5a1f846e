"""Construction of a rank's sharded optimizer in blocks and eager mode, at startup and on each layout change."""

from collections.abc import Sequence
from functools import cached_property, partial
from typing import Any

from mindspore import Parameter, nn

from workers.common.storage.checkpoints.checkpoint import assign
from workers.compute.cells.graphs import Apply
from workers.compute.device.arrays import Value
from workers.compute.optimizers.deferred import initialize
from workers.compute.optimizers.eager.search import DeferredSearch
from workers.compute.optimizers.eager.stock import find_user_code
from workers.compute.optimizers.eager.update import EagerUpdate, list_constants
from workers.compute.optimizers.factory import find_zero_from, read_settings
from workers.compute.optimizers.memory import allocate_like, bind, unbind
from workers.compute.optimizers.search import Candidate
from workers.compute.optimizers.sharding import RankOptimizer, UnshardableOptimizer
from workers.compute.optimizers.unsharded import UnshardedNetwork
from workers.numerics.mesh import Mesh
from workers.program import Program


class OptimizerSharder:
    """Builds a rank's optimizer for any layout. Only `shard` allocates state."""

    def __init__(self, program: Program, network: UnshardedNetwork) -> None:
        self.program = program
        self.search = DeferredSearch(program, network)
        self.trained = frozenset(item.name for item in self.search.trained)
        self.scale = self.search.scale
        self._state_names = {item.name for item in self.search.list_state(self.search.whole)}
        self._settings = read_settings(self.search.whole, network.parameters)
        self._zero_from = find_zero_from(self.search.whole)
        self._verified: dict[tuple[frozenset[str], frozenset[str]], Candidate | str] = {}
        self._allocated: dict[int, tuple[Parameter, Value]] = {}

    @cached_property
    def state_bytes(self) -> dict[str, int]:
        """The bytes of each trained weight's optimizer state and moving average. Shared state is omitted."""
        weights = self.search.trained
        sizes = dict.fromkeys(self.trained, 0)
        shapes = {item.name: item.shape for item in weights}
        for item in self.search.list_state(self.search.whole):
            name = item.name
            shape = item.shape
            suffixes = (name[begin:] for begin in range(len(name)))  # `moment1.fc.weight` belongs to `fc.weight`
            owner = next((suffix for suffix in suffixes if suffix in sizes), None)
            if owner is None and item.size > 1:  # state with other names goes to the weights of its shape in turn
                owner = min((each for each in shapes if shapes[each] == shape), key=sizes.__getitem__, default=None)
            if owner is not None:
                sizes[owner] += item.nbytes
        averaged = [] if self.program.ema_decay is None else weights
        return sizes | {item.name: sizes[item.name] + item.nbytes for item in averaged}

    def shard(self, mesh: Mesh, held: Sequence[Parameter], previous: RankOptimizer | None = None) -> RankOptimizer:
        """Return the optimizer of the rank that holds the parameters `held`. Raises UnshardableOptimizer.

        Without `previous` the state is initialized, which needs the weights. Otherwise it shares the memory of the
        state of `previous`, which remains usable, and new tensors are zeros that the caller must fill.
        """
        names = frozenset(item.name for item in held)
        weights = [item for item in self.search.trained if item.name in names]
        shares = assign({item.name: item.nbytes for item in weights}, mesh.layout.optimizer)
        own_names = frozenset(shares[mesh.optimizer_rank])
        frozen_names = names - self.trained
        key = own_names, frozen_names
        if key not in self._verified:
            own = [item for item in held if item.name in own_names]
            frozen = [item for item in held if item.name in frozen_names]
            self._verified[key] = self.search.restrict(own, frozen)
        candidate = self._verified[key]
        if isinstance(candidate, str):
            raise UnshardableOptimizer(mesh.layout, candidate)
        optimizer = candidate.optimizer
        updated = list(optimizer.parameters)
        self._allocate(optimizer, previous)
        update = self.make_update(optimizer) if updated else None
        state = self._state_names
        first = self.search.trained[0].name
        settings = self._settings
        return RankOptimizer(
            optimizer,
            update,
            self.scale,
            weights,
            updated,
            shares,
            self.trained,
            state,
            first,
            settings,
            self._zero_from,
        )

    def release_except(self, current: RankOptimizer) -> None:
        """Free the state of all other optimizers. Dropping them is not enough, because they are cached."""
        for key in self._allocated.keys() - set(map(id, current.optimizer.get_parameters())):
            unbind(self._allocated.pop(key)[0])

    def make_update(self, optimizer: nn.Optimizer, *, checks_stock: bool = False) -> EagerUpdate:
        """Return the update of an optimizer, including `on_gradients`. By default it checks only user code."""
        known = self.search.list_known(optimizer)
        user_code: dict[str, Any] = {}
        if checks_stock or not self.search.is_stock:
            user_code["optimizer"] = optimizer
        elif schedules := find_user_code(optimizer, known):
            user_code["schedule"] = schedules
        if self.program.on_gradients is not None:
            user_code["on_gradients"] = self.program.on_gradients
        constants = frozenset(map(id, list_constants(optimizer)))
        return EagerUpdate(Apply(self.program, optimizer, self.scale), user_code, known, constants)

    def _allocate(self, optimizer: nn.Cell, previous: RankOptimizer | None) -> None:
        old = [] if previous is None else self.search.list_state(previous.optimizer)
        # A cached optimizer keeps its memory, because a failed layout change may return to it.
        own = [item for item in self.search.list_state(optimizer) if id(item) in self._allocated] if old else []
        kept = {item.name: self._allocated[id(item)][1] for item in (*own, *old)}
        with self.search.rewinding_generators():
            for item in self.search.list_state(optimizer):
                fill = partial(initialize, item) if previous is None else None
                array = kept[item.name] if item.name in kept else allocate_like(item, fill)
                bind(item, array)
                self._allocated[id(item)] = item, array
