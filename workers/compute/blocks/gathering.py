"""Memory for the weights that a rank gathers from their owners (ZeRO-3).

Each weight has a fixed buffer, which it shares with weights of distant windows. The tape saves aliases of that buffer,
and the same weight fills it again before the backward pass. So no pass allocates memory for weights, or faults it in.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from itertools import count, pairwise
from typing import Any, NamedTuple

import numpy as np
from mindspore import bfloat16, float32

from workers.compute.blocks.memory import ParameterStore
from workers.compute.cells.half_storage import get_storage
from workers.compute.device.arrays import LINK, DeviceArray, Value, make_empty, to_numpy_type
from workers.compute.engine.weight_exchange import SlotFormat
from workers.compute.internals import autograd
from workers.compute.operators.grouped import StackedArray
from workers.compute.optimizers.memory import allocate_on_host
from workers.numerics.placement import ParameterInfo
from workers.numerics.weight_sharding import WeightShards


class Form(NamedTuple):
    """The tensors of one form share buffers."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]


class GatherBuffers:
    """See GatheredMemory. The trained weights in `cast` are gathered, and their gradients are sent, in bfloat16."""

    def __init__(
        self,
        store: ParameterStore,
        infos: Mapping[str, ParameterInfo],
        sharding: WeightShards,
        index: int,
        cast: Collection[str],
    ) -> None:
        self._store = store
        self._owners = sharding.owners
        self._index = index
        self.cast = sharding.gathered.intersection(cast)
        sharded = (names for names in store.stacks if all(x in sharding.owners and infos[x].stack for x in names))
        self._stacks = {name: names for names in sharded for name in names}
        self._places = self._assign_places(sharding)
        self._buffers: dict[tuple[Form, int], Value] = {}
        self._contents: dict[tuple[Form, int], str] = {}
        """The weight in each buffer of the ranks that do not own it."""
        self._addresses: set[int] = set()
        self._views: dict[str, Value] = {}
        self._casts: dict[str, Value] = {}

    def claim(self, names: Collection[str]) -> list[str]:
        """See GatheredMemory.claim. A stack goes by its first name. A weight that shares no buffer is sent once."""
        missing = sorted(x for x in set(map(self._get_first, names)) if self._contents.get(self._places[x]) != x)
        self._contents |= {self._places[name]: name for name in missing}
        return missing

    def list_tensors(self, names: Collection[str]) -> Iterator[tuple[int, Value]]:
        """See GatheredMemory.list_tensors."""
        for name in names:
            value = self._get_value(name)
            if name in self._stacks:
                assert isinstance(value, StackedArray), "the owner holds all matrices of a stack"
                value = value.stack
            yield self._owners[name], value

    def describe_gradient(self, name: str) -> SlotFormat:
        """Return the gradient's shape and dtype: bfloat16 if the weight is gathered in it, and otherwise float32."""
        item = self._store.parameters[name]
        dtype = to_numpy_type(bfloat16 if name in self.cast else float32)
        return SlotFormat(tuple(item.shape), dtype)

    @contextmanager
    def keeping_values(self) -> Iterator[None]:
        """Cast the weights that this rank sends in bfloat16 once, and keep the copies within the context."""
        own = (name for name in sorted(self.cast) if self._owners[name] == self._index)
        self._casts = {name: self._store.arrays[name].astype(to_numpy_type(bfloat16)) for name in own}
        try:
            yield
        finally:
            self._casts = {}
            self._contents = {}

    def free(self) -> None:
        """See GatheredMemory.free."""
        self._buffers.clear()
        self._addresses.clear()
        self._views.clear()

    def list_lent(self, names: Collection[str]) -> dict[str, Value]:
        """Return the values of those weights that the store lacks in the type in which they are read."""
        return {name: self._get_value(name) for name in names if self._owners[name] != self._index or name in self.cast}

    def detach(self, value: Value) -> Value:
        """Return a block's output, which is copied if it is a view of a buffer."""
        if isinstance(value, DeviceArray):
            is_view = autograd.get_address(value.tensor) in self._addresses
        else:
            is_view = any(np.may_share_memory(value, each) for each in self._buffers.values())
        return value.copy() if is_view else value

    def _get_first(self, name: str) -> str:
        return self._stacks[name][0] if name in self._stacks else name

    def _get_value(self, name: str) -> Value:
        if self._owners[name] == self._index:
            return self._casts[name] if name in self.cast else self._store.arrays[name]
        if name not in self._views:
            value = self._get_buffer(self._get_first(name))
            if name in self._stacks:
                assert isinstance(value, DeviceArray)
                value = StackedArray(value, self._stacks[name].index(name))
            self._views[name] = value
        return self._views[name]

    def _get_buffer(self, name: str) -> Value:
        place = self._places[name]
        if place not in self._buffers and LINK.is_copying:
            buffer = make_empty(*place[0])
            self._buffers[place] = buffer
            self._addresses.add(autograd.get_address(buffer.tensor))
        elif place not in self._buffers:
            self._buffers[place] = allocate_on_host(get_storage(self._store.parameters[name]))
        return self._buffers[place]

    def _describe(self, name: str) -> Form:
        item = get_storage(self._store.parameters[name])
        matrices = (len(self._stacks[name]),) if name in self._stacks else ()
        return Form((*matrices, *item.shape), to_numpy_type(bfloat16 if name in self.cast else item.dtype))

    def _assign_places(self, sharding: WeightShards) -> dict[str, tuple[Form, int]]:
        """Give weights different buffers if they are needed together, by greedy graph coloring. All ranks agree."""
        resident = frozenset[str]().union(*(schedule.resident for schedule in sharding.schedules))
        together = [resident, *(names | resident for names in _list_adjacent(sharding))]
        groups = [set(map(self._get_first, names)) for names in together]
        memberships = defaultdict[str, list[int]](list)
        for number, group in enumerate(groups):
            for name in sorted(group):
                memberships[name].append(number)
        alike = defaultdict[tuple[int, ...], list[str]](list)
        for name, numbers in memberships.items():
            alike[tuple(numbers)].append(name)
        places: dict[str, tuple[Form, int]] = {}
        for key, names in alike.items():
            taken = {places[name] for number in key for name in groups[number] if name in places}
            counters = defaultdict[Form, Iterator[int]](count)
            for name in names:
                form = self._describe(name)
                places[name] = next((form, number) for number in counters[form] if (form, number) not in taken)
        return places


def _list_adjacent(sharding: WeightShards) -> Iterator[frozenset[str]]:
    """Yield the weights of each two windows that follow each other in a forward or a backward pass."""
    for schedule in sharding.schedules:
        backward = [window for window in schedule.windows if window.has_backward]
        for windows in dict.fromkeys((schedule.windows, tuple(backward))):
            names = [frozenset[str](), *(window.names for window in windows)]
            yield from (first | second for first, second in pairwise(names))
