"""Tracking of the parameter memory that a script's `@jit` graphs are bound to.

A graph keeps the memory that its parameters had in its first run. It is *stale* once `set_data` has replaced that
memory, which no checkpoint holds. A restarted script runs its graphs for the first time later than the run that it
continues, so they are bound to the memory of the restore instead.
"""

import contextlib
from collections.abc import Collection, Iterator, Mapping

import xxhash
from mindspore import Parameter, Tensor

from workers.common.messages.compact import compact
from workers.compute.device.restoring import alias_tensor, locate_tensor, using_memory
from workers.compute.internals.graph_cache import Lookup, keeps_first_memory, list_jit_parameters


class Bindings:
    """The `@jit` graphs of this process, by their keys in MindSpore's cache."""

    def __init__(self) -> None:
        self._addresses: dict[str, list[int]] = {}
        self._calls: dict[str, str] = {}
        """Each graph's function and arguments, in a form that is the same in every attempt."""
        self._unused_stale: set[str] = set()
        """Stale since before this call, and not run in it. A restarted script makes them stale in the same way."""
        self._restored: dict[int, tuple[Parameter, Tensor]] = {}
        """Parameters and their memory after the restore, by id."""
        self._repeated: set[str] = set()
        """Graphs that a restore has compiled again, and that have not run since."""
        self._signatures: dict[str, list[str]] = {}
        """Graphs that a custom loop had run before its checkpoint, and not since, as in `list_signatures`."""
        self._keys: Mapping[int, str] = {}

    def begin_call(self, keys: Mapping[int, str]) -> None:
        """Start a training call or a custom loop. `keys`: the parameters' checkpoint keys, by id."""
        self._keys = keys
        self._unused_stale = {key for key in self._addresses if self._find_replaced(key)}

    def note_repeated(self, key: str) -> None:
        """Note a graph that a restore has compiled without running it."""
        if key not in self._addresses:
            self._repeated.add(key)

    def bind_repeated(self) -> None:
        """Bind the graphs that a restore has compiled to their parameters' present memory."""
        for key in self._repeated - self._addresses.keys():
            parameters = list_jit_parameters(key)
            self._addresses[key] = [*map(locate_tensor, parameters)]
            self._keep_memory(parameters)

    def list_signatures(self) -> dict[str, list[str]]:
        """Map a signature of each graph that has run to its parameters' keys, for a custom loop's checkpoint."""
        return self._signatures | {self._make_signature(key): self._list_keys(key) for key in self._calls}

    def bind_signatures(self, signatures: Mapping[str, list[str]], parameters: Collection[Parameter]) -> None:
        """Bind the graphs of `list_signatures` to the parameters' present memory, once the script compiles them."""
        have_run = set(map(self._make_signature, self._calls))
        self._signatures = {signature: keys for signature, keys in signatures.items() if signature not in have_run}
        if self._signatures:
            self._keep_memory(parameters)

    def _keep_memory(self, parameters: Collection[Parameter]) -> None:
        if keeps_first_memory():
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
        parameters = list_jit_parameters(key)
        signature = self._make_signature(key)
        has_run_before = key in self._repeated or signature in self._signatures
        self._repeated.discard(key)
        self._signatures.pop(signature, None)
        restored = [self._restored[id(item)] for item in parameters if has_run_before and id(item) in self._restored]
        if not (self._repeated or self._signatures):
            self._restored = {}
        with using_memory([pair for pair in restored if locate_tensor(pair[0]) != locate_tensor(pair[1])]):
            yield
            self._addresses[key] = [*map(locate_tensor, parameters)]  # the first run may move them to the device

    def _find_replaced(self, key: str) -> str:
        """Return the name of a parameter whose memory is not the graph's, or ""."""
        pairs = zip(list_jit_parameters(key), self._addresses[key], strict=False)
        return next((item.name for item, address in pairs if locate_tensor(item) != address), "")

    def find_problem(self) -> str:
        """Return why a checkpoint taken now would lack memory that a graph uses, or ""."""
        names = (self._find_replaced(key) for key in self._addresses if key not in self._unused_stale)
        name = next(filter(None, names), "") or self._find_replaced_before_run()
        return compact("heard_resume_replaced_memory", name) if name and keeps_first_memory() else ""

    def _find_replaced_before_run(self) -> str:
        """Like `_find_replaced`, for the graphs that a resumed custom loop has not compiled yet."""
        keys = {key for each in self._signatures.values() for key in each}
        pairs = (pair for identity, pair in self._restored.items() if self._keys.get(identity) in keys)
        return next((item.name for item, memory in pairs if locate_tensor(item) != locate_tensor(memory)), "")


def _describe_call(lookup: Lookup) -> str:
    return repr((lookup.function.__qualname__, _describe_argument([lookup.args, [*lookup.kwargs.values()]])))


def _describe_argument(value: object) -> object:
    if isinstance(value, tuple | list):
        return [*map(_describe_argument, value)]
    if isinstance(value, Tensor):
        return value.shape, str(value.dtype)
    return value if isinstance(value, int | float | str) else type(value).__name__
