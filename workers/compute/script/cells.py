"""Access to the parameters of a script's cells, and collectives over the script's own process group."""

import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import mindspore as ms
import numpy as np
import xxhash
from mindspore import Parameter, nn, ops
from mindspore.communication import GlobalComm, get_group_size, get_rank

from workers.compute.device.restoring import is_view, locate_tensor, restore_tensor, restore_view, tie_parameter
from workers.compute.script.bindings import Bindings
from workers.numerics.state import Array
from workers.snapshot.graph import array_digest


def joined() -> int:
    """Return the world size of the script's process group, or 1 if it has not called `init()`."""
    return int(get_group_size()) if GlobalComm.INITED else 1


def wait_for_device() -> None:
    """Wait until the operators that the script has launched are complete, including its collectives."""
    ms.runtime.synchronize()


def gather(values: Array) -> Array:
    """All-gather an array as float32. All ranks must call this at the same step."""
    ranks = joined()
    if ranks == 1:
        return values[None]
    # MindSpore has only all-reduce on CPUs, so each rank fills its own row of a zero matrix.
    own = np.zeros((ranks, *values.shape), np.float32)
    own[get_rank()] = values
    found: Array = ops.AllReduce(ops.ReduceOp.SUM)(ms.Tensor(own)).asnumpy()
    return found


class Cells:
    """The cells that a script trains, in order of first use."""

    def __init__(self) -> None:
        self.bindings = Bindings()
        self._cells: list[nn.Cell] = []
        self._networks: list[list[tuple[str, Parameter]]] = []
        self._main = 0
        self._first_names: dict[str, str] = {}
        """Each parameter's name when its cell was registered, by attribute path."""
        self._addresses: dict[int, int] = {}
        """Each parameter's address at the start of the latest training call, by id."""

    def add(self, *cells: nn.Cell, are_networks: bool = False) -> None:
        """Register cells, the main network first. With `are_networks`, all but optimizers are networks."""
        self._cells += [cell for cell in cells if not any(cell is other for other in self._cells)]
        candidates = cells if are_networks else cells[:1]
        indices = [self._add_network(cell) for cell in candidates if not is_optimizer(cell)]
        if indices:
            self._main = indices[0]
        for path, item in self._list_paths():
            self._first_names.setdefault(path, item.name)
        self._addresses = {id(item): locate_tensor(item) for _, item in self._parameters()}
        self.bindings.begin_call(dict(self._parameters()))

    def bind_graphs(self, signatures: Mapping[str, list[str]]) -> None:
        """Bind the graphs with these signatures to the parameters' present memory, once the script compiles them."""
        self.bindings.bind_signatures(signatures)

    def _list_paths(self) -> Iterator[tuple[str, Parameter]]:
        for number, cell in enumerate(self._cells):
            yield from ((f"{number}/{path}", item) for path, item in cell.parameters_and_names())

    def list_renamed(self) -> dict[str, str]:
        """Return the names that training has changed, by attribute path.

        MindSpore renames parameters in a cell's first call if two have the same name, and when a container is sliced.
        """
        return {path: item.name for path, item in self._list_paths() if item.name != self._first_names.get(path)}

    def rename(self, names: Mapping[str, str]) -> None:
        """Apply the result of `list_renamed`, so that a restarted script has the keys of its checkpoint."""
        for path, item in self._list_paths():
            if path in names:
                item.name = names[path]

    def list_moved(self) -> dict[str, str]:
        """Map each parameter that has got new memory in this call to the key of another that shares it, or to ""."""
        moved = {}
        owners: dict[int, str] = {}
        for key, item in sorted(self._parameters(), key=lambda pair: self._has_moved(pair[1])):
            address = locate_tensor(item)
            if self._has_moved(item):
                moved[key] = owners.get(address, "")
            owners.setdefault(address, key if address else "")
        return moved

    def _has_moved(self, item: Parameter) -> bool:
        return locate_tensor(item) != self._addresses.get(id(item))

    def list_keys(self) -> set[str]:
        """Return the keys of all parameters."""
        return {key for key, _ in self._parameters()}

    def _add_network(self, cell: nn.Cell) -> int:
        network = cell.network if isinstance(cell, nn.TrainOneStepCell) else cell
        # The names are taken now, because MindSpore renames parameters when their cell becomes part of another.
        named = [(item.name, item) for item in network.get_parameters()]
        for index, known in enumerate(self._networks):
            if {id(item) for _, item in known} == {id(item) for _, item in named}:
                return index
        self._networks.append(named)
        return len(self._networks) - 1

    def _parameters(self) -> Iterator[tuple[str, Parameter]]:
        """Yield each parameter once with its checkpoint key, which is its own name if the first cell has it."""
        seen: set[int] = set()
        keys: set[str] = set()
        for number, cell in enumerate(self._cells):
            for item in cell.get_parameters():
                if id(item) not in seen:
                    key = item.name if number == 0 else f"{number}/{item.name}"
                    key = f"{len(seen)}-duplicate/{key}" if key in keys else key
                    seen.add(id(item))
                    keys.add(key)
                    yield key, item

    def read(self, *, initialize: bool = False) -> dict[str, Array]:
        """Return the parameters by key. Lazy ones are left out by default: initializing them draws random numbers."""
        return {key: to_array(item) for key, item in self._parameters() if initialize or item.init is None}

    def trained(self) -> frozenset[str]:
        """Return the keys of the trainable parameters."""
        return frozenset(key for key, item in self._parameters() if item.requires_grad)

    def identities(self) -> set[int]:
        """Return the ids of the parameters."""
        return {id(item) for _, item in self._parameters()}

    def digest(self) -> str:
        """Return a digest of the initialized parameters."""
        return xxhash.xxh3_64_hexdigest(b"".join(map(array_digest, self.read().values())))

    def networks(self) -> tuple[list[dict[str, str]], int]:
        """Return each network's checkpoint keys by parameter name, and the index of the main network."""
        keys = {id(item): key for key, item in self._parameters() if item.init is None}
        found = [{name: keys[id(item)] for name, item in named if id(item) in keys} for named in self._networks]
        return found, self._main

    def write(self, tensors: Mapping[str, Array], moved: Mapping[str, str]) -> None:
        """Set the parameters, except those of another shape, such as a learning rate schedule after a rescale.

        They are written in place, except for the `moved` ones, which `list_moved` returned when they were saved.
        """
        saved = {key: item for key, item in self._parameters() if key in tensors and tensors[key].shape == item.shape}
        views = {key: item for key, item in saved.items() if key not in moved and is_view(item)}
        for key, item in views.items():
            restore_view(item, tensors[key])
        written: dict[int, Array] = {}
        for key, item in saved.items():
            if key in views:
                continue
            values = tensors[key]
            # Two parameters that share memory here may not do so in the job that saved them.
            in_place = key not in moved and _is_identical(written.setdefault(locate_tensor(item), values), values)
            restore_tensor(item, values, in_place=in_place)
        for key, item in views.items():
            if not _is_identical(to_array(item), tensors[key]):  # it was no view in the job that saved it
                restore_tensor(item, tensors[key], in_place=False)
        for key, owner in moved.items():
            if key in saved and owner in saved and _is_identical(tensors[key], tensors[owner]):
                tie_parameter(saved[key], saved[owner])


def _is_identical(left: Array, right: Array) -> bool:
    return left is right or (left.dtype == right.dtype and array_digest(left) == array_digest(right))


def is_optimizer(cell: nn.Cell) -> bool:
    """Match by name, because nn.Optimizer and the base class of mint's optimizers are unrelated."""
    kind: Any = type(cell)
    return _is_optimizer_class(kind)


@functools.cache
def _is_optimizer_class(kind: type) -> bool:
    return any(base.__name__ == "Optimizer" for base in kind.__mro__)


def to_array(item: ms.Tensor) -> Array:
    """Return a tensor's value, with bfloat16 upcast to float32."""
    found: Array = (item.to(ms.float32) if item.dtype == ms.bfloat16 else item).asnumpy()
    return found


def digest_batch(batch: Any) -> str:
    """Return a digest of the tensors in a batch, which may be nested."""
    if isinstance(batch, ms.Tensor):
        return xxhash.xxh3_64_hexdigest(array_digest(to_array(batch)))
    items = batch.values() if isinstance(batch, Mapping) else batch if isinstance(batch, list | tuple) else ()
    return xxhash.xxh3_64_hexdigest(" ".join(map(digest_batch, items)).encode())


def loss_of(outputs: Any) -> float:
    """Return the loss among a training cell's outputs: the first of them, or its mean."""
    while isinstance(outputs, Sequence) and not isinstance(outputs, str) and outputs:
        outputs = outputs[0]
    return float(np.mean(outputs.asnumpy())) if isinstance(outputs, ms.Tensor) else float("nan")
