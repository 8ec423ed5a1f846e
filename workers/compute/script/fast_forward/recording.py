"""A script's recording as a whole: its hooks, and the capture and restore of its state between two steps."""

import gc
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from typing import Any

import mindspore as ms
from mindspore import nn

from workers.common.messages.compact import compact
from workers.compute.device.restoring import is_view, restore_tensor, restore_view
from workers.compute.internals.interception import intercept_tracing
from workers.compute.script.cells import is_optimizer, to_array
from workers.compute.script.compilations import Compiler
from workers.compute.script.fast_forward.batches import Batches, DataState
from workers.compute.script.fast_forward.calls import PROBED_PARAMETERS, Calls, Site
from workers.compute.script.fast_forward.generators import read_generators
from workers.compute.script.fast_forward.graphs import Graphs
from workers.compute.script.fast_forward.heap import (
    Heap,
    digest_value,
    exclude_loaded_modules,
    has_value,
    list_differences,
    list_script_roots,
    list_unreached,
    walk,
)
from workers.compute.script.fast_forward.parameters import CreatedParameters
from workers.compute.script.fast_forward.reads import Reads
from workers.compute.script.fast_forward.tape import Event, Owner, Tape
from workers.compute.script.rng import RANDOM_OPERATORS, find_randomness
from workers.numerics.state import Array

INLINE_BYTES = 1 << 10
"""A smaller tensor that is no parameter is stored within the state, because a script may keep every step's loss."""
MAX_INCIDENTAL = 32
"""The number of values, such as handles and host names, that may differ between two starts of a script."""
GRAPH_MEMORY = " in graph "
WALK_SHARE = 0.01
"""The share of the time that the search for new networks may take."""
FREE_WALKS = 100
"""These first searches are never put off, so that the final weights are those of the last fold, however short it is."""


@dataclass(frozen=True, slots=True)
class Capture:
    """One rank's state between two steps."""

    state: dict[str, Any]
    """Only built-in types and arrays, so that its pickle names nothing of Muster."""
    arrays: dict[str, Array]
    networks: list[dict[str, str]]
    """Each network's keys in `arrays`, by parameter name."""
    trained: frozenset[str]
    """The keys of the networks' trainable parameters."""
    place: tuple[str, int]
    """The next call's site and number, which must be the same on all ranks."""


class Recording:
    """Records a script. With `saved`, the state of a capture, it first plays the events before that."""

    def __init__(
        self, owner: Owner, compiler: Compiler, saved: Mapping[str, Any] | None, played: Iterator[Event] | None
    ) -> None:
        self.tape = Tape(owner, played, saved["events"] if saved else 0)
        self._compiler = compiler
        self._reads = Reads(self.tape)
        self._batches = Batches(self.tape, DataState(**saved["data"]) if saved else DataState())
        self._created = CreatedParameters(self.tape)
        self._graphs = Graphs(self.tape)
        self._calls = Calls(self.tape, self._reads, self._batches, self._graphs)
        self._calls.on_training = self._compare_start
        self._undo = ExitStack()
        self._incidental: dict[tuple[str, int], int] = {}
        """The first attempt's value for each name and value that differs from the start."""
        self._parameters: dict[str, ms.Tensor] = {}
        self._walks = 0
        self._next_walk = 0.0
        self.networks: list[nn.Cell] = []
        """The trainable networks, which the script's variables may no longer hold when it ends."""

    def install(self) -> None:
        """Start observing the script."""
        exclude_loaded_modules()
        self._reads.install(self._undo)
        self._batches.install(self._undo)
        self._calls.install(self._undo)
        self._created.install(self._undo)
        intercept_tracing(self._undo, self._note_tracing)
        self._compiler.listener = self._graphs
        RANDOM_OPERATORS.observe = self._graphs.observe_operator

    def _note_tracing(self, mode: str) -> None:
        """Such a graph would keep the zeros of skipped calls as constants."""
        self.tape.problem = self.tape.problem or compact("heard_resume_capture_mode", mode)

    def end(self) -> None:
        """Stop observing the script."""
        self.tape.end()
        self._undo.close()
        self._compiler.listener = None
        RANDOM_OPERATORS.observe = None
        self._parameters = {}
        self._calls.results.clear()

    @property
    def inexactness(self) -> str:
        """Why only a forced resume can use the recording, or ""."""
        return self._calls.seeded_problem or self.tape.doubt

    @property
    def randomness(self) -> str:
        """Why the steps after a checkpoint need not be those of the recorded run, or ""."""
        return self.inexactness or self.tape.randomness or find_randomness()  # a reshuffle matters most

    def _walk(self, skipped: Iterable[object]) -> Heap:
        heap = walk([*list_script_roots(), ("arguments", self._calls.arguments)], set(skipped))
        paths = {id(item): path for path, item in reversed(heap.tensors.items())}
        # A `@jit` function keeps using the memory that `set_data` has taken from a parameter.
        for number, pairs in self._compiler.bindings.list_replaced().items():
            heap.graphs.add(number)
            named = ((item, memory) for item, memory in pairs if id(item) in paths)
            heap.tensors |= {f"{paths[id(item)]}{GRAPH_MEMORY}{number}": memory for item, memory in named}
        return heap

    def digest_networks(self) -> str:
        """Return a digest of the networks' smallest parameters."""
        parameters = (item for network in self.networks for item in network.trainable_params() if has_value(item))
        return str(hash(tuple(map(_digest_tensor, sorted(parameters, key=lambda item: item.size)[:PROBED_PARAMETERS]))))

    def find_networks(self) -> None:
        """Update `networks` if the script may have created one."""
        started = time.monotonic()
        if self._calls.has_new_cells and (self._walks < FREE_WALKS or started >= self._next_walk):
            self._walks += 1
            self._calls.has_new_cells = False
            self.networks = _select_networks(self._walk(()).cells)
            self._next_walk = started + (time.monotonic() - started) / WALK_SHARE

    def _compare_start(self, recorded: Mapping[str, int] | None) -> Mapping[str, int]:
        """Note what differs although nothing has been skipped. A rerun would differ there too."""
        heap = Heap()
        with self.tape.inspecting():
            heap = self._walk(self._batches.capture()[1])
        self.networks = _select_networks(heap.cells)
        values = heap.select_compared()
        if recorded is not None:
            paths = [path for path in list_differences(recorded, values) if path in recorded and path in values]
            # Values that have changed places, such as the classes of an unsorted listing, have another meaning.
            is_reordered = not {recorded[path] for path in paths}.isdisjoint(values[path] for path in paths)
            if len(paths) <= MAX_INCIDENTAL and not is_reordered:
                scalars = (path for path in paths if path not in heap.arrays)
                self._incidental = {(_name(path), values[path]): recorded[path] for path in scalars}
        return values

    def _select_values(self, heap: Heap) -> dict[str, int]:
        values = heap.select_compared()
        if not self._incidental:
            return values
        return {path: self._incidental.get((_name(path), value), value) for path, value in values.items()}

    def capture(self) -> Capture:
        """Copy the state, and store the log up to it."""
        data, unsteady = self._batches.capture()
        heap = self._walk(unsteady)
        self.networks = _select_networks(heap.cells)
        keys, networks = _name_parameters(self.networks)
        arrays: dict[str, Array] = {}
        tensors: dict[str, Any] = {}
        for path, item in heap.tensors.items():
            if not has_value(item):
                tensors[path] = None
            elif (item.nbytes < INLINE_BYTES and not isinstance(item, ms.Parameter)) or item.dtype == ms.string:
                tensors[path] = to_array(item).copy()
            else:
                tensors[path] = keys.setdefault(id(item), f"state/{len(keys)}")
                key = tensors[path]
                if key not in arrays:
                    arrays[key] = to_array(item).copy()
        self._keep_parameters(heap, tensors)  # first, which releases those of an earlier phase
        created = self._created.select_unreached(heap.tensors.values())
        arrays |= {name: to_array(item).copy() for name, item in created.items()}
        self.tape.flush()
        calls = self._calls
        losses = self._list_unnamed_losses(heap)
        state = {
            "events": self.tape.position,
            "step": calls.step,
            "site": calls.next_site,
            "sites": {site: asdict(facts) for site, facts in calls.sites.items()},
            "values": self._select_values(heap),
            "skipped": heap.skipped,
            "graphs": heap.graphs,
            "tensors": tensors,
            "created": list(created),
            "unreached": dict(Counter(map(_digest_tensor, self._list_unnamed(heap)))),
            "losses": {position: to_array(item).copy() for position, item in losses.items()},
            "generators": read_generators(self._batches.list_exposed()),
            "generator_objects": {path: to_array(item.get_state()).copy() for path, item in heap.generators.items()},
            "data": {"read": data.read, "changing": data.changing, "last_batches": data.last_batches},
            "kernels": self._graphs.kernels.read(),
            "clocks": self._reads.read_clocks(),
            "inexactness": self.inexactness,
        }
        calls.results.clear()  # as after a restore
        place = calls.next_site, calls.sites[calls.next_site].calls
        return Capture(state, arrays, networks, _list_trained(self.networks, keys), place)

    def _list_unnamed_losses(self, heap: Heap) -> dict[int, ms.Tensor]:
        reached = set(map(id, heap.tensors.values()))
        return {position: item for position, item in self._calls.losses.items() if id(item) not in reached}

    def read_networks(self) -> tuple[dict[str, Array], list[dict[str, str]], frozenset[str]]:
        """Return copies of the networks' parameters, and their keys as in `Capture`."""
        keys, networks = _name_parameters(self.networks)
        parameters = (item for network in self.networks for item in network.get_parameters() if id(item) in keys)
        arrays = {keys[id(item)]: to_array(item).copy() for item in parameters}
        return arrays, networks, _list_trained(self.networks, keys)

    def _keep_parameters(self, heap: Heap, tensors: Mapping[str, Any]) -> None:
        is_kept = ((path, item) for path, item in heap.tensors.items() if type(tensors.get(path)) is str)
        self._parameters = {tensors[path]: item for path, item in is_kept if isinstance(item, ms.Parameter)}

    def read_trained(self) -> dict[str, Array]:
        """Return the parameters of the latest capture or restore, and the latest step's losses, for a witness."""
        return {key: to_array(item) for key, item in (self._parameters | self._calls.results).items()}

    def restore(self, saved: Mapping[str, Any], arrays: Mapping[str, Array]) -> None:
        """Give the fast-forwarded script its tensors, check the rest of its state, and continue the recording."""
        tape = self.tape
        calls = self._calls
        if calls.next_site != saved["site"]:
            tape.owner.refuse(compact("heard_resume_diverged", calls.next_site))
        calls.results.clear()
        RANDOM_OPERATORS.reset()  # what they have drawn so far is restored
        tape.doubt = tape.doubt or saved["inexactness"]
        heap = self._walk(saved["skipped"])
        stored = {path: arrays[each] if type(each) is str else each for path, each in saved["tensors"].items()}
        self._check_paths(heap, saved, stored)
        for position, item in self._list_unnamed_losses(heap).items():
            if position in saved["losses"]:
                restore_tensor(item, saved["losses"][position])
        stored |= {name: arrays[name] for name in saved["created"]}
        tensors = heap.tensors | dict(self._created.by_name.items())
        for path in _restore_tensors({path: item for path, item in tensors.items() if path in stored}, stored):
            tape.distrust(compact("heard_resume_other_state", path))
        for path in heap.generators.keys() & saved["generator_objects"].keys():
            heap.generators[path].set_state(ms.Tensor(saved["generator_objects"][path]))
        # Before the check, because they may still hold the cells of an earlier phase, which a capture has released.
        self._keep_parameters(heap, saved["tensors"])
        self.networks = _select_networks(heap.cells)
        self._check_python(saved)
        self._batches.write_generators(saved["generators"])
        if not self._graphs.kernels.write(saved["kernels"]):
            tape.distrust(compact("heard_resume_other_kernels"))
        self._reads.continue_clocks(saved["clocks"])
        calls.sites = {site: Site(**facts) for site, facts in saved["sites"].items()}
        calls.step = saved["step"]
        tape.is_playing = False

    def _check_paths(self, heap: Heap, saved: Mapping[str, Any], stored: Mapping[str, Array | None]) -> None:
        """Check that the script has the checkpoint's tensors, and that none has been used too early."""
        tape = self.tape
        deleted = tuple(f"{GRAPH_MEMORY}{number}" for number in heap.graphs ^ saved["graphs"])  # in one run only
        for path in heap.tensors.keys() ^ stored.keys() | heap.generators.keys() ^ saved["generator_objects"].keys():
            if not path.endswith(deleted):
                tape.distrust(compact("heard_resume_other_state", path))
        unchecked = self._batches.list_unchecked()
        for path, item in heap.tensors.items():
            if id(item) in unchecked and not _is_equal(item, stored.get(path)):  # it has prefetched the wrong values
                tape.distrust(compact("heard_resume_other_state", path))

    def _check_python(self, saved: Mapping[str, Any]) -> None:
        """This follows the restore, because an array may share a tensor's memory."""
        heap = self._walk(saved["skipped"])
        values = self._select_values(heap)
        for path in list_differences(saved["values"], values):
            if saved["values"].get(path) != heap.values.get(path):
                self.tape.distrust(compact("heard_resume_other_state", path))
        for is_last_try in (False, True):
            # They are counted, because a meaningless zero also equals a constant of the script or of MindSpore.
            found = [(_digest_tensor(item), item.shape) for item in self._list_unnamed(heap)]
            surplus = Counter(digest for digest, _ in found) - Counter(saved["unreached"])
            other = [shape for digest, shape in found if digest in surplus]
            if not other:
                return
            if is_last_try:
                self.tape.distrust(compact("heard_resume_unnamed_tensor", other[0]))
            gc.collect()

    def _list_unnamed(self, heap: Heap) -> list[ms.Tensor]:
        named = *heap.tensors.values(), *self._created.by_name.values(), *self._compiler.bindings.list_memory()
        # On an NPU, a generator's seed parameter keeps the random value of the import, whatever its state is.
        members = (item for generator in heap.generators.values() for item in vars(generator).values())
        return list_unreached((*named, *members))


def _name(path: str) -> str:
    return path.rpartition(".")[2]


def _digest_tensor(tensor: ms.Tensor) -> int:
    return digest_value(to_array(tensor))


def _is_equal(tensor: ms.Tensor, values: Array | None) -> bool:
    if values is None or not has_value(tensor):
        return values is None and not has_value(tensor)
    own = to_array(tensor)
    return (own.shape, own.dtype) == (values.shape, values.dtype) and own.tobytes() == values.tobytes()


def _restore_tensors(tensors: Mapping[str, ms.Tensor], stored: Mapping[str, Array | None]) -> list[str]:
    """Write the values in place. Return the paths at which that fails, as where two tensors wrongly share memory."""
    ordered = sorted(tensors.items(), key=lambda pair: (is_view(pair[1]), not isinstance(pair[1], ms.Parameter)))
    for path, item in ordered:
        values = stored[path]
        if values is not None and not _is_equal(item, values):
            if is_view(item) and item.shape == values.shape:
                restore_view(item, values)
            else:
                restore_tensor(item, values)
    return [path for path, item in ordered if not _is_equal(item, stored[path])]


def _select_networks(cells: list[nn.Cell]) -> list[nn.Cell]:
    """Return the outermost cells that have trainable parameters and contain no optimizer, the main network first."""
    networks: dict[frozenset[int], nn.Cell] = {}
    covered: set[int] = set()
    for cell in cells:
        members = [each for _, each in cell.cells_and_names()] if id(cell) not in covered else []
        if not members or any(is_optimizer(each) for each in members):
            covered.update(map(id, members) if is_optimizer(cell) else ())
            continue
        covered.update(map(id, members))
        parameters = list(cell.get_parameters())
        if any(item.requires_grad for item in parameters):
            networks.setdefault(frozenset(map(id, parameters)), cell)
    updated = {id(item) for cell in cells if is_optimizer(cell) for item in cell.get_parameters()}
    outermost = (own for own in networks if not any(own < other for other in networks))
    return [networks[own] for own in sorted(outermost, key=updated.isdisjoint)]  # a teacher has no optimizer


def _name_parameters(networks: Iterable[nn.Cell]) -> tuple[dict[int, str], list[dict[str, str]]]:
    """Return a key for each parameter by id, and each network's keys by parameter name."""
    keys: dict[int, str] = {}
    used: set[str] = set()
    named = []
    for number, network in enumerate(networks):
        parameters = list(filter(has_value, network.get_parameters()))
        for item in parameters:
            key = f"{number}/{item.name}" if number else item.name
            used.add(keys.setdefault(id(item), f"{len(keys)}-duplicate/{key}" if key in used else key))
        named.append({item.name: keys[id(item)] for item in parameters})
    return keys, named


def _list_trained(networks: Iterable[nn.Cell], keys: Mapping[int, str]) -> frozenset[str]:
    return frozenset(keys[id(item)] for each in networks for item in each.trainable_params() if id(item) in keys)
