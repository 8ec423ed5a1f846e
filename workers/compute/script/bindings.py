"""Tracking of the parameter memory that a script's `@jit` graphs are bound to.

A graph keeps the memory that its parameters had in its first run. It is *stale* once `set_data` has replaced that
memory. A snapshot holds the replaced memory only if the parameter had it at the start of the training call. A
restarted script runs its graphs for the first time later than the run that it continues, so they are bound to the
memory of the restore instead.
"""

import contextlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import xxhash
from mindspore import Parameter, Tensor

from workers.common.messages.compact import compact
from workers.compute.device.interface import get_target
from workers.compute.device.restoring import alias_tensor, is_view, locate_tensor, locate_values, using_memory
from workers.compute.internals.graph_cache import Lookup, keeps_first_memory, list_jit_parameters


class Bindings:
    """The `@jit` graphs of this process, by their keys in MindSpore's cache."""

    def __init__(self) -> None:
        self._addresses: dict[str, list[int]] = {}
        self._memory: dict[int, Tensor] = {}
        """The memory that graphs are bound to, by address."""
        self._calls: dict[str, str] = {}
        """Each graph's function and arguments, in a form that is the same in every attempt."""
        self._unused_stale: set[str] = set()
        """Stale since before this call, and not run in it. A restarted script makes them stale in the same way."""
        self._restored: dict[int, tuple[Parameter, Tensor]] = {}
        """A custom loop's parameters and their memory after the restore, by id."""
        self._repeated: set[str] = set()
        """Graphs that a restore has compiled again, and that have not run since."""
        self._signatures: dict[str, list[str]] = {}
        """Graphs that a custom loop had run before its checkpoint, and not since, as in `list_signatures`."""
        self._parameters: Mapping[str, Parameter] = {}
        self._keys: Mapping[int, str] = {}
        self._initial_addresses: Mapping[str, int] = {}

    def begin_call(self, parameters: Mapping[str, Parameter]) -> None:
        """Start a training call or a custom loop, with its parameters by checkpoint key."""
        self._parameters = parameters
        self._keys = {id(item): name for name, item in parameters.items()}
        self._initial_addresses = {name: locate_tensor(item) for name, item in parameters.items()}
        self._unused_stale = {key for key in self._addresses if self._find_replaced(key)}

    def note_repeated(self, key: str) -> None:
        """Note a graph that a restore has compiled without running it."""
        if key not in self._addresses:
            self._repeated.add(key)

    def find_initial_memory(self, others: Iterable[object]) -> dict[str, Tensor]:
        """Return the memory from the call's start that parameters have lost but all their graphs use, by key.

        Memory that an object among `others` shares is left out, because that object would be restored as a copy.
        """
        bound: dict[str, set[int]] = {}
        for key in self._addresses.keys() - self._unused_stale:
            for item, address in self._list_bound(key):
                if id(item) in self._keys:
                    bound.setdefault(self._keys[id(item)], set()).add(address)
        found = {
            name: self._memory[address]
            for name, address in self._initial_addresses.items()
            if bound.get(name) == {address} and address in self._memory
            if locate_tensor(self._parameters[name]) != address and not is_view(self._memory[address])
        }
        if not found or not keeps_first_memory():
            return {}
        used = set(map(locate_values, (*others, *self._parameters.values())))
        return {name: memory for name, memory in found.items() if not _contains_any(memory, used)}

    def list_replaced(self) -> dict[int, list[tuple[Parameter, Tensor]]]:
        """Return the memory that each graph uses although its parameter has lost it.

        Graphs are numbered by their first run. Those that the garbage collector has deleted are left out.
        """
        graphs = enumerate(map(self._list_bound, self._addresses))
        return {
            number: [(item, self._memory[at]) for item, at in bound if at in self._memory and locate_tensor(item) != at]
            for number, bound in graphs
            if bound
        }

    def list_memory(self) -> list[Tensor]:
        """Return the tensors that keep the graphs' memory."""
        return list(self._memory.values())

    def list_identities(self) -> set[int]:
        """Return the ids of the parameters that the graphs use."""
        return {id(item) for key in self._addresses for item in list_jit_parameters(key)}

    def alias_parameters(self, names: Collection[str]) -> dict[str, Tensor]:
        """Return the present memory of the parameters with these keys."""
        return {name: alias_tensor(item) for name, item in self._parameters.items() if name in names}

    def bind_repeated(self, initial: Mapping[str, Tensor]) -> None:
        """Bind the graphs that a restore has compiled to their parameters' `initial` or else present memory."""
        for key in self._repeated - self._addresses.keys():
            tensors = [initial.get(self._keys.get(id(item), ""), item) for item in list_jit_parameters(key)]
            self._bind(key, tensors, keeps_memory=keeps_first_memory())

    def _bind(self, key: str, tensors: Sequence[Tensor], *, keeps_memory: bool) -> None:
        self._addresses[key] = [*map(locate_tensor, tensors)]
        if keeps_memory:
            self._memory |= {locate_tensor(item): alias_tensor(item) for item in tensors if item.init is None}

    def _list_bound(self, key: str) -> list[tuple[Parameter, int]]:
        return [*zip(list_jit_parameters(key), self._addresses[key], strict=False)]

    def list_signatures(self) -> dict[str, list[str]]:
        """Map a signature of each graph that has run to its parameters' keys, for a custom loop's checkpoint."""
        return self._signatures | {self._make_signature(key): self._list_keys(key) for key in self._calls}

    def bind_signatures(self, signatures: Mapping[str, list[str]]) -> None:
        """Bind the graphs of `list_signatures` to the parameters' present memory, once the script compiles them."""
        have_run = set(map(self._make_signature, self._calls))
        self._signatures = {signature: keys for signature, keys in signatures.items() if signature not in have_run}
        if self._signatures and keeps_first_memory():
            parameters = self._parameters.values()
            self._restored |= {id(item): (item, alias_tensor(item)) for item in parameters if item.init is None}

    def _list_keys(self, key: str) -> list[str]:
        return sorted(self._keys.get(id(item), "") for item in list_jit_parameters(key))

    def _make_signature(self, key: str) -> str:
        return xxhash.xxh3_64_hexdigest(repr((self._calls[key], self._list_keys(key))).encode())

    @contextlib.contextmanager
    def running(self, lookup: Lookup, key: str) -> Iterator[None]:
        """Enclose a run of a graph."""
        self._unused_stale.discard(key)
        if key in self._calls:
            yield
            return
        self._calls[key] = _describe_call(lookup)
        restored = self._take_restored(key)
        with using_memory([pair for pair in restored if locate_tensor(pair[0]) != locate_tensor(pair[1])]):
            yield
            # The first run may move the parameters to the device. An accelerator has no memory to spare for aliases.
            self._bind(key, list_jit_parameters(key), keeps_memory=get_target() == "CPU")

    def _take_restored(self, key: str) -> list[tuple[Parameter, Tensor]]:
        """Return the memory for a graph's first run in this process, if it had run before the restart."""
        if key in self._repeated and key in self._addresses and keeps_first_memory():
            return [(item, self._memory[address]) for item, address in self._list_bound(key) if address]
        if self._signatures.pop(self._make_signature(key), None) is None:
            return []
        restored = [self._restored[id(item)] for item in list_jit_parameters(key) if id(item) in self._restored]
        if not self._signatures:
            self._restored = {}
        return restored

    def _find_replaced(self, key: str, saved: Collection[str] = ()) -> str:
        """Return the name of a parameter whose memory is not the graph's, or "". Those with `saved` keys are exempt."""
        replaced = (item for item, address in self._list_bound(key) if locate_tensor(item) != address)
        return next((item.name for item in replaced if self._keys.get(id(item)) not in saved), "")

    def find_problem(self, saved: Collection[str] = ()) -> str:
        """Return why a checkpoint would lack memory that a graph uses, or "". `saved`: see `find_initial_memory`."""
        names = (self._find_replaced(key, saved) for key in self._addresses if key not in self._unused_stale)
        name = next(filter(None, names), "") or self._find_replaced_before_run()
        return compact("heard_resume_replaced_memory", name) if name and keeps_first_memory() else ""

    def _find_replaced_before_run(self) -> str:
        """Like `_find_replaced`, for the graphs that a resumed custom loop has not compiled yet."""
        keys = {key for each in self._signatures.values() for key in each}
        pairs = (pair for identity, pair in self._restored.items() if self._keys.get(identity) in keys)
        return next((item.name for item, memory in pairs if locate_tensor(item) != locate_tensor(memory)), "")


def _contains_any(memory: Tensor, addresses: Iterable[int]) -> bool:
    start = locate_tensor(memory)
    end = start + memory.nbytes
    return any(start <= address < end for address in addresses)


def _describe_call(lookup: Lookup) -> str:
    return repr((lookup.function.__qualname__, _describe_argument([lookup.args, [*lookup.kwargs.values()]])))


def _describe_argument(value: object) -> object:
    if isinstance(value, tuple | list):
        return [*map(_describe_argument, value)]
    if isinstance(value, Tensor):
        return value.shape, str(value.dtype)
    return value if isinstance(value, int | float | str) else type(value).__name__
