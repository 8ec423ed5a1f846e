"""Refuses an elastic script whose samples depend on how much has been read before.

Each rank reads only its part of the data, so a counter in a source or a transform runs slower than in plain MindSpore,
and may never reach the value at which a schedule begins. Before the training, Muster therefore finds the counters that
reading advances, gives them the values of later steps, and reads the first batch again. Other state, such as a
cache, must likewise not decide a sample, since each rank has its own.
"""

import ast
import linecache
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import _lru_cache_wrapper, cache, partial
from pathlib import Path
from types import CellType, CodeType, FrameType
from typing import Any

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, abridge
from workers.compute.elastic.observers import is_observing_callback
from workers.compute.elastic.readings import MISSING, Change, Reading, list_changes, read_baseline, read_objects
from workers.compute.elastic.training_objects import (
    describe_outline,
    has_empty_slots,
    is_protected_write,
    protecting_arrays,
)
from workers.compute.script.objects import describe_references
from workers.data.feed import UNSEEDED, Feed, are_equal
from workers.data.generated import GeneratedRows, name_code
from workers.data.script_data import ScriptPipeline
from workers.data.seeding import GENERATORS, preserving_generators
from workers.data.sources import PythonSource
from workers.data.structure import list_dataset_callbacks
from workers.numerics.state import Array
from workers.program import Program
from workers.snapshot.graph import ObjectGraph
from workers.snapshot.nodes import Global, Node, State, is_project_file
from workers.snapshot.nodes import describe as describe_plainly

GEOMETRIC_TRIALS = 12
MAX_EVEN_TRIALS = 64
MAX_ARRAY_BYTES = 1 << 20
MAX_COPIED_BYTES = 64 << 20
MAX_LIST_LENGTH = 10_000_000
MAX_MEASURED_ROWS = 20_000
CACHE_TRIAL_ROWS = 32
EXTRA_PASSES = 8
"""Muster's own checks read some rows again, such as the first, by which a source may count its passes."""
MUSTER_FOLDER = f"{Path(__file__).parents[2]}/"
Increments = dict[int | None, set[Any]]
"""Attributes and keys by the id of their owner. Global and closure variables are under None."""


@dataclass(frozen=True, slots=True)
class Counter:
    """A number, an array or the length of a list, which one round of reading increases by `step`."""

    change: Change
    value: Any
    step: Any
    max_rounds: int = sys.maxsize
    """After these rounds, it has a value that the job does not exceed."""

    def read(self, graph: ObjectGraph) -> Any:
        """Return the present value of a number."""
        change = self.change
        members = change.owner if change.is_entry else graph.tracked[change.key].state.read()
        return members[change.member]

    def write(self, graph: ObjectGraph, rounds: int) -> None:
        """Set it to its value after further rounds."""
        change = self.change
        rounds = min(rounds, self.max_rounds)
        if isinstance(self.value, list) and isinstance(self.step, list):
            value = self.value + self.step * min(rounds, MAX_LIST_LENGTH // len(self.step))
        elif isinstance(self.value, list):
            value = [each + step * rounds if step else each for each, step in zip(self.value, self.step, strict=True)]
        else:
            value = self.value + self.step * rounds
        if change.is_entry:
            change.owner[change.member] = value
        elif write := graph.tracked[change.key].state.write:
            write(value if change.member is MISSING else {change.member: value})


def refuse_data_state(dataset: ScriptPipeline, cell: Any, steps: int, where: Reason) -> None:
    """Raise ProgramError if the rows of one of the job's `steps` would depend on what has been read before."""
    passes = -(-steps // dataset.count_pass_steps())
    try:
        _check_callbacks(dataset, cell)
        with preserving_generators():
            for source in dataset.list_sources():
                if isinstance(source, PythonSource) and isinstance(source.source, GeneratedRows):
                    _check_generator(source.source, source.origin, passes)
            if dataset.runs_user_code:
                _check_history(dataset)
                _check_counters(dataset, steps * len(dataset.worker_pipelines), passes)
    except ProgramError as error:
        raise ProgramError(Reason.of("elastic_data", where=where, why=Reason.from_error(error))) from error


def _check_callbacks(dataset: ScriptPipeline, cell: Any) -> None:
    """No rank calls them. The pipeline has a note for each."""
    for callback in list_dataset_callbacks(dataset.original):
        training = ObjectGraph({"dataset": dataset.original, "cell": cell}, describe_references)
        if not is_observing_callback(callback, training):
            raise ProgramError(Reason.of("elastic_dataset_callback", name=name_code(callback)))


def _check_generator(rows: GeneratedRows, generator: Any, passes: int) -> None:
    """Compare the passes that fit into the startup. The others are compared when the job reaches them."""
    if passes <= 2:
        return
    graph = ObjectGraph({"generator": generator}, _describe_data)
    rows.check_next_pass()
    has_state = any(list_changes(graph, read_baseline(graph), read_objects(graph)))
    if has_state:
        rows.check_passes(passes)
    rows.has_state = has_state


def _check_history(dataset: ScriptPipeline) -> None:
    """Read a few batches after reads in another order and with other seeds. They must always be the same."""
    _read_batches(dataset, [0], 0)  # every rank creates the same objects in its first read
    workers = len(dataset.worker_pipelines)
    count = len(dataset) // (workers * dataset.batch_size) * workers or 1  # a short step has smaller batches
    middle = range(count // 2, count)[: -(-CACHE_TRIAL_ROWS // dataset.batch_size)]
    numbers = sorted({min(1, count - 1), *middle, count - 1})
    graph = ObjectGraph({"dataset": dataset.original}, _describe_caches)
    expected = _read_batches(dataset, numbers, 0)
    _read_batches(dataset, [0], 1)  # a schedule may draw in an epoch's first batch
    changes = list(list_changes(graph, read_baseline(graph), read_objects(graph)))
    is_repeatable = are_equal(_read_batches(dataset, numbers, 0), expected)
    after = read_objects(graph)
    changes += list_changes(graph, read_baseline(graph), after)
    if not is_repeatable:
        if not any(isinstance(each.owner, GENERATORS) for each in changes):
            _refuse(_name_changes(changes))
        raise ProgramError(UNSEEDED)

    def differs_after(history: list[int], seed: int) -> bool | None:
        """Return None if the source writes to a protected array."""
        _restore(graph, read_baseline(graph))
        try:
            _read_batches(dataset, history, seed)
            return not are_equal(_read_batches(dataset, numbers, 0), expected)
        except Exception as error:  # noqa: BLE001 - `_restore` cannot reopen a file, or reset an array
            return None if is_protected_write(error) else True

    if not changes:
        return
    with _preserving_arrays(graph):
        by_order = differs_after([0, *reversed(numbers)], 2)
        by_seed = differs_after([*numbers, 0], 3)
        is_inconclusive = differs_after([*numbers, 0], 0) is not False
    _restore(graph, after)
    if is_inconclusive:
        if not are_equal(_read_batches(dataset, numbers, 0), expected):  # the trials have changed stored rows
            _refuse(_name_changes(changes))
        return
    cached = _name_changes(each for each in changes if not (_is_number(each.old) and _is_number(each.new)))
    if by_seed and cached:
        raise ProgramError(Reason.of("elastic_data_cache", names=abridge(cached)))
    if by_order or by_seed:
        _refuse(_name_changes(changes))


@contextmanager
def _preserving_arrays(graph: ObjectGraph) -> Iterator[None]:
    """Undo the writes to small arrays, and prevent those to large ones.

    A source may convert each row in place once. It would do so again after a trial has reset its list of these rows.
    """
    writable = (each for each in graph.objects.values() if isinstance(each, np.ndarray) and each.flags.writeable)
    arrays = sorted(writable, key=lambda each: each.nbytes)
    count = int(np.searchsorted(np.cumsum([each.nbytes for each in arrays]), MAX_COPIED_BYTES))
    copies = [(each, each.copy()) for each in arrays[:count]]
    with protecting_arrays(sorted(arrays[count:], key=lambda each: isinstance(each.base, np.ndarray))):
        yield
    for array, values in copies:
        if array.flags.writeable and array.tobytes() != values.tobytes():
            np.copyto(array, values)


def _read_batches(dataset: ScriptPipeline, numbers: Iterable[int], seed: int) -> tuple[Array, ...]:
    feed = Feed(dataset, Program(None, list, dataset), seed)
    size = dataset.batch_size
    batches = (np.arange(number * size, min((number + 1) * size, feed.length)) for number in numbers)
    return tuple(array for ids in batches for array in feed.read(ids, 0).arrays)


def _name_changes(changes: Iterable[Change]) -> list[str]:
    return [*dict.fromkeys(each.key[0] if each.is_entry else each.label for each in changes)]


def _restore(graph: ObjectGraph, reading: Reading) -> None:
    for change in list(list_changes(graph, reading, read_objects(graph))):
        _undo(graph, change)


def _undo(graph: ObjectGraph, change: Change) -> None:
    """Arrays and native objects keep their state, of which the graph has only a digest."""
    write = graph.tracked[change.key].state.write
    if change.is_entry and change.old is MISSING:
        del change.owner[change.member]
    elif change.is_entry:
        change.owner[change.member] = change.old
    elif write and change.member is not MISSING:
        write({change.member: change.old})
    elif write and isinstance(change.old, list):
        write(change.old)


def _check_counters(dataset: ScriptPipeline, batches: int, passes: int) -> None:
    feed = Feed(dataset, Program(None, list, dataset), 0)
    ids = np.arange(min(dataset.batch_size, feed.length))

    def read() -> tuple[Array, ...]:
        return feed.read(ids, 0).arrays

    first = _read_round(dataset, read)  # fills the caches
    graph = ObjectGraph({"dataset": dataset.original}, _describe_data)
    before = read_baseline(graph)
    arrays = {key: graph.objects[key[0]].copy() for key in before if _is_numeric_array(graph.objects[key[0]])}
    with _recording_increments() as incremented:
        expected = _read_round(dataset, read)
    after = read_objects(graph)
    counters = list(_find_counters(graph, before, after, arrays, incremented))
    affects = partial(_affects, graph, trials=_choose_trials(batches, passes), read=read, expected=expected)
    if counters and affects(counters):
        if feed.length <= MAX_MEASURED_ROWS:
            counters = _limit_counters(graph, counters, _read_pass(feed, dataset.batch_size), passes)
        if affects(counters):
            alone = next(([each] for each in counters if affects([each])), counters)
            _refuse([each.change.label for each in alone])
    _refuse([each.label for each in list_changes(graph, before, after) if isinstance(each.owner, Iterator)])
    if not are_equal(first, expected) and are_equal(read(), read()):  # an own RNG has its own check
        _refuse([each.label for each in list_changes(graph, before, after)] or ["dataset"])
    _check_periods(graph, counters, read, expected)
    if passes > 1:
        _check_samplers(dataset, graph)


def _check_periods(
    graph: ObjectGraph, counters: list[Counter], read: Callable[[], tuple[Array, ...]], expected: tuple[Array, ...]
) -> None:
    """Let the counters pass 0, which takes a branch such as `if count % 640 == 0`. It must have no lasting effect."""
    integers = [each for each in counters if isinstance(each.value, int)]
    if not integers:
        return
    before = read_objects(graph)
    for counter in integers:
        replace(counter, value=-1).write(graph, 0)
    with suppress(Exception):  # such as a division by the counter
        read()
    for counter in counters:
        counter.write(graph, 0)
    changes = list(list_changes(graph, before, read_objects(graph)))
    if not are_equal(read(), expected):
        _refuse(_name_changes(changes) or [each.change.label for each in integers])


def _read_round(dataset: ScriptPipeline, read: Callable[[], tuple[Array, ...]]) -> tuple[Array, ...]:
    """Read a batch, and the rows by which a source may count its passes."""
    for source in dataset.list_sources():
        if isinstance(source, PythonSource):
            for index in (0, len(source) - 1):
                with suppress(Exception):  # the pipeline may skip this row, and otherwise the job reports the error
                    source.row(index)
    return read()


def _read_pass(feed: Feed, batch_size: int) -> Iterator[Any]:
    for start in range(0, feed.length, batch_size):
        yield feed.read(np.arange(start, min(start + batch_size, feed.length)), 0)


def _limit_counters(graph: ObjectGraph, counters: list[Counter], batches: Iterator[Any], passes: int) -> list[Counter]:
    """Measure how far one pass advances each number. A counter of passes grows much less than one of batches.

    The limit is twice the job's passes, since a counter that grows by 1.9 per pass may show 1.
    """
    numbers = [index for index, each in enumerate(counters) if _is_number(each.value) and each.step > 0]
    values = np.array([[counters[index].read(graph) for index in numbers] for _ in batches])
    limited = list(counters)
    for index, peak in zip(numbers, values.max(0), strict=True):
        counter = counters[index]
        if peak > counter.value:
            rounds = (peak - counter.value) / counter.step * (2 * passes + EXTRA_PASSES)
            limited[index] = replace(counter, max_rounds=int(np.ceil(rounds)))
    return limited


def _check_samplers(dataset: ScriptPipeline, graph: ObjectGraph) -> None:
    """A sampler's own state is replayed on a copy. A global variable would count the copies' passes too."""
    before = read_objects(graph)
    dataset.name_rows([0], 1)
    _refuse([each.label for each in list_changes(graph, before, read_objects(graph)) if _is_number(each.new)])


def _refuse(names: list[str]) -> None:
    if names:
        raise ProgramError(Reason.of("elastic_data_state", names=abridge(names)))


def _choose_trials(batches: int, passes: int) -> list[int]:
    """Return numbers of rounds: small ones for a counter of passes, and two in each pass for a counter of rows."""
    even = np.linspace(1, batches, min(2 * passes + 1, MAX_EVEN_TRIALS))
    return sorted({round(each) for each in (*np.geomspace(1, batches, GEOMETRIC_TRIALS), *even)})


def _affects(
    graph: ObjectGraph,
    counters: list[Counter],
    trials: list[int],
    read: Callable[[], tuple[Array, ...]],
    expected: tuple[Array, ...],
) -> bool:
    """Return whether later values of the counters change the batch."""
    try:
        for rounds in trials:
            for counter in counters:
                counter.write(graph, rounds)
            try:
                if not are_equal(read(), expected):
                    return True
            except Exception:  # noqa: BLE001, S112 - a value that the script would have reset, or a limit on errors
                continue
        return False
    finally:
        for counter in counters:
            counter.write(graph, 0)


def _find_counters(
    graph: ObjectGraph, before: Reading, after: Reading, arrays: Mapping[Any, Array], incremented: Increments
) -> Iterator[Counter]:
    """Yield what has grown, and the integers that a branch of the same code increments, such as at a pass's end."""
    found = set()
    for change in list_changes(graph, before, after):
        old = change.old
        new = change.new
        found.add((change.key, change.member))
        if _is_number(old) and _is_number(new):
            yield Counter(change, new, new - old)
        elif change.key in arrays:
            yield Counter(change, change.owner.copy(), change.owner - arrays[change.key])
        elif isinstance(change.owner, list) and len(new) > len(old):
            yield Counter(change, new, new[len(old) :])
        elif isinstance(change.owner, list) and len(new) == len(old):
            pairs = zip(old, new, strict=True)
            yield Counter(change, new, tuple(b - a if _is_number(a) and _is_number(b) else 0 for a, b in pairs))
    for key, members in after.items():
        owner = graph.objects[key[0]]
        is_entry = isinstance(owner, dict) and isinstance(members, list)
        identity = None if isinstance(owner, Global | CellType) else id(owner)
        for name in incremented.get(identity, ()) if is_entry or isinstance(members, dict) else ():
            member = "cell_contents" if key[0].endswith(f".{name}") and "cell_contents" in members else name
            value = (owner if is_entry else members).get(member)
            if _is_number(value) and (key, member) not in found:
                yield Counter(Change(key, owner, value, value, member, is_entry), value, 1)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float | np.number) and not isinstance(value, bool)


def _is_numeric_array(item: Any) -> bool:
    return isinstance(item, np.ndarray) and item.dtype.kind in "iuf"


@contextmanager
def _recording_increments() -> Iterator[Increments]:
    """Collect the targets of `+=` in the user's functions that run within the context, in any of their branches."""
    increments: Increments = {}

    def record(frame: FrameType, event: str, _: Any) -> None:
        for target in _list_increment_targets(frame.f_code) if event == "return" else ():
            with suppress(Exception):  # a variable that this call has not set
                if isinstance(target, ast.Name):
                    increments.setdefault(None, set()).add(target.id)
                    continue
                owner = _evaluate(target.value, frame)
                member = target.attr if isinstance(target, ast.Attribute) else _evaluate(target.slice, frame)
                for each in (owner, *type(owner).__mro__):  # its class may have the initial value
                    increments.setdefault(id(each), set()).add(member)

    previous = sys.getprofile()
    sys.setprofile(record)
    try:
        yield increments
    finally:
        sys.setprofile(previous)


@cache
def _list_increment_targets(code: CodeType) -> list[ast.Name | ast.Attribute | ast.Subscript]:
    """Return what a function of the user's increments, other than its local variables."""
    file = code.co_filename
    if not is_project_file(file) or file.startswith(MUSTER_FOLDER):
        return []
    lines = {line for _, _, line in code.co_lines()}
    nodes = ast.walk(ast.parse("".join(linecache.getlines(file))))
    targets = (node.target for node in nodes if isinstance(node, ast.AugAssign) and isinstance(node.op, ast.Add))
    variables = {*code.co_varnames, *code.co_cellvars}
    return [each for each in targets if each.lineno in lines and getattr(each, "id", None) not in variables]


def _evaluate(node: ast.expr, frame: FrameType) -> Any:
    """Return the value of a chain of attributes and keys. Raise an error for any other expression."""
    match node:
        case ast.Name():
            return (frame.f_locals if node.id in frame.f_locals else frame.f_globals)[node.id]
        case ast.Attribute():
            return getattr(_evaluate(node.value, frame), node.attr)
        case ast.Subscript() if isinstance(owner := _evaluate(node.value, frame), dict | list | tuple):
            return owner[_evaluate(node.slice, frame)]
        case ast.Call(func=ast.Name(id="type"), args=[argument]):
            return type(_evaluate(argument, frame))
    return ast.literal_eval(node)


def _describe_caches(item: Any) -> Node:
    """Leave out only the longest containers, unless they have empty slots."""
    if isinstance(item, _lru_cache_wrapper):
        size = State(lambda: {"cache": (item.cache_info().currsize,)}, lambda _: item.cache_clear())
        return Node((size,), describe_references(item).links)
    if not isinstance(item, list | dict | set):
        return describe_outline(item)
    return describe_references(item) if has_empty_slots(item) or len(item) <= MAX_MEASURED_ROWS else Node()


def _describe_data(item: Any) -> Node:
    """Besides the outline, read the tables of numbers, in which a source may count the visits of each row."""
    if isinstance(item, np.ndarray):
        is_table = _is_numeric_array(item) and item.nbytes <= MAX_ARRAY_BYTES
    else:
        values = item.values() if isinstance(item, dict) else item
        is_table = isinstance(item, list | dict) and _is_number(next(iter(values), None))
    return describe_plainly(item) if is_table else describe_outline(item)
