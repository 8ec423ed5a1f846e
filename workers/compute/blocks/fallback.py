"""Detection of blocks that MindSpore's compiler would get wrong, by a trial run as Python and by their source.

The compiler drops side effects and turns random draws into constants. Every rank must run a block in the same way,
although each tries a new input shape on its own micro-batch. See `may_depend_on_values`.

An attribute that other code changes keeps its block uncompiled if it is a tensor, a float or a container. A flag, an
integer or a string compiles once for each value.
"""

import inspect
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

import numpy as np
from mindspore import Parameter, Tensor

from workers.common.error_text import summarize
from workers.common.errors import WorkerError
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason, kind_of
from workers.compute.blocks.custom_gradients import noting_repeats
from workers.compute.blocks.differentiation import make_input
from workers.compute.blocks.python_state import Change, join_names
from workers.compute.blocks.reachable import MAX_COPIED_SIZE, is_user_module
from workers.compute.blocks.source import list_written
from workers.compute.blocks.structure import Block
from workers.compute.blocks.tape import Variable
from workers.compute.blocks.trees import Tree, flatten, unflatten
from workers.compute.device.arrays import are_equal, make_tensor, to_host, view_tensor
from workers.compute.device.faults import OUT_OF_MEMORY, raise_if_fault
from workers.compute.internals import autograd
from workers.compute.internals.cells import get_own_parameters
from workers.numerics.state import Array

MAX_ERROR_CHARACTERS = 200
SAMPLED_ELEMENTS = 4096
MAX_DIFFERENCE = 0.02
"""Relative to an output's norm. Far above rounding errors, because ranks compile on different samples."""
MAX_HALF_DIFFERENCE = 0.2
"""The same limit under mixed precision."""
STRICT_FACTOR = 0.01
"""Lowers these limits for a block that is known to give other results when compiled."""
MASK_MAGNITUDE = 1e4
"""Masks fill in -inf, or a finite value of at least this magnitude."""
INTERNAL_NAME = re.compile(r" (?:object at 0x|\d+_)")
"""Matches the addresses and graph names in which the errors of equal blocks differ."""
OUT_OF_RESOURCES = re.compile(f"{OUT_OF_MEMORY.pattern}|no space left|too many open files", re.IGNORECASE)
"""Matches compile errors that another rank might not get."""
ATTENTION_FLAGS = ".k_is_v", ".q_is_k"
"""nn.MultiheadAttention sets these when Python calls it. They only select a faster path."""


@dataclass(slots=True)
class PythonRun:
    """What a block does when it runs as Python."""

    reason: Reason = NOTHING
    """Why it must not be compiled, if so."""
    assigned: set[int] = field(default_factory=set)
    """The positions of the inputs whose items it assigns."""
    outputs: list[Array] | None = None
    """Samples of its outputs, unless it raised."""
    repeated: set[type] = field(default_factory=set)
    """The classes of the cells with `bprop` that it calls more than once."""


def try_as_python(
    block: Block, call: Callable[..., Any], inputs: Sequence[Variable], tree: Tree, written: Sequence[Parameter]
) -> PythonRun:
    """Run a block without effects on its inputs, on `written` or on Python state."""
    state = block.capture_state(MAX_COPIED_SIZE)
    trial = PythonRun()
    given = [make_input(item.array.copy()) for item in inputs]
    arguments = unflatten(tree, given)
    args, kwargs = arguments
    copying = copying_parameters(written)
    with copying, _noting_assignments(trial, given), noting_repeats(trial.repeated), autograd.without_gradients():
        try:
            trial.outputs = sample_outputs(flatten(call(*args, **kwargs))[0])
        except Exception as error:  # noqa: BLE001 - some code runs only when compiled; the compiler reports the rest
            raise_if_fault(error)
    pairs = enumerate(zip(given, inputs, strict=True))
    unassigned = (pair for position, pair in pairs if position not in trial.assigned)
    inputs_equal = (are_equal(view_tensor(tensor), original.array) for tensor, original in unassigned)
    if changes := [change for change in state.restore() if _is_side_effect(change)]:
        trial.reason = Reason.of("python_state", name=join_names(changes[:1]))
    elif not is_unchanged(arguments, given, tree) or not all(inputs_equal):
        trial.reason = Reason.of(Code.PYTHON_ARGUMENT)
    elif _reads_moving_statistics(block):
        trial.reason = Reason.of("python_statistics")
    elif overriding := [cell for cell in block.cells[1:] if is_user_module(type(cell).__call__.__module__)]:
        trial.reason = Reason.of("python_call", name=type(overriding[0]).__name__)
    return trial


def copying_parameters(written: Sequence[Parameter]) -> AbstractContextManager[None]:
    """Return a context in which these parameters are copies."""
    return autograd.rebinding(written, (make_tensor(view_tensor(item).copy()) for item in written))


def sample_outputs(tensors: Iterable[Tensor]) -> list[Array]:
    """Return evenly spaced elements of each tensor."""
    arrays = (to_host(view_tensor(item)) for item in tensors)
    # The stride is odd, so that it is never 0 and does not stay in one column of a matrix with an even width.
    return [array.flat[:: (array.size // SAMPLED_ELEMENTS) | 1].astype(np.complex128) for array in arrays]


def compare_outputs(trial: PythonRun, compiled: Sequence[Array], *, is_strict: bool = False) -> Reason:
    """Return the reason if a graph does not compute what Python did. It ignores rounding errors."""
    limit = MAX_HALF_DIFFERENCE if autograd.is_autocasting() else MAX_DIFFERENCE
    if is_strict:
        limit *= STRICT_FACTOR
    if trial.outputs is None or len(trial.outputs) != len(compiled):  # graphs return only built-in containers
        return NOTHING
    for python, graph in zip(trial.outputs, compiled, strict=True):
        if python.shape != graph.shape or _differ(python, graph, limit):
            return Reason.of(Code.PYTHON_DIFFERS)
    return NOTHING


def _differ(python: Array, graph: Array, limit: float) -> bool:
    """Compare masks by their positions, and the other elements by their norm, which a mask would swamp.

    In 16 bits, rounding decides whether a large value overflows, and with it whether a later one is NaN.
    """
    is_python_usual = np.abs(python) < MASK_MAGNITUDE
    is_graph_usual = np.abs(graph) < MASK_MAGNITUDE
    usual = is_python_usual & is_graph_usual
    with np.errstate(all="ignore"):
        if np.linalg.norm(python[usual] - graph[usual]) > limit * np.linalg.norm(python[usual]) + 1e-5:
            return True
        others = python[~usual], graph[~usual]
        is_equal = np.isclose(*others, rtol=limit, equal_nan=True)
    if autograd.is_autocasting():
        is_equal |= np.minimum(np.abs(others[0]), np.abs(others[1])) > MASK_MAGNITUDE
        is_equal |= np.isnan(others[0]) | np.isnan(others[1])
    return not is_equal.all()


def may_depend_on_values(reason: Reason) -> bool:
    """Return whether a trial on other values of the same shapes could miss this reason to run a block as Python."""
    return kind_of(reason) in (Code.PYTHON_ALIAS, Code.PYTHON_ARGUMENT, Code.PYTHON_DIFFERS)


def describe_compile_error(error: Exception) -> Reason:
    """Return the reason for a block that does not compile, or "" if running it as Python is no remedy."""
    text = summarize(str(error)).strip().partition("\n")[0]
    if isinstance(error, WorkerError | MemoryError) or OUT_OF_RESOURCES.search(text):
        return NOTHING
    return Reason.of("python_compiler", error=INTERNAL_NAME.split(text)[0].rstrip(" .,")[:MAX_ERROR_CHARACTERS])


def is_unchanged(arguments: Any, given: Sequence[Tensor], tree: Tree) -> bool:
    """Return whether arguments still have the structure and the tensors from which they were built."""
    tensors, found = flatten(arguments, merges=True)
    return found == tree and [*map(id, tensors)] == [*map(id, given)]


def find_written_state(block: Block) -> Reason:
    """Return the reason if a block's source changes Python state. A trial takes only one of its branches."""
    parameters = {name for cell in block.cells for name in get_own_parameters(cell)}
    names = (name for name in list_written(block.initial_state.functions) if name.rpartition(".")[2] not in parameters)
    return next((Reason.of("python_state", name=name.removeprefix("self.")) for name in names), NOTHING)


def _reads_moving_statistics(block: Block) -> bool:
    """Return whether a block reads the statistics that it updates. MindSpore compiles a wrong gradient for that."""
    is_updating = any(cell.training and hasattr(cell, "moving_mean") for cell in block.cells)
    names = (name for function in block.initial_state.functions for name in function.__code__.co_names)
    return is_updating and not {"moving_mean", "moving_variance"}.isdisjoint(names)


def _is_side_effect(change: Change) -> bool:
    return change.kind != "memo" and not change.name.endswith(ATTENTION_FLAGS)


@contextmanager
def _noting_assignments(trial: PythonRun, inputs: Sequence[Tensor]) -> Iterator[None]:
    """Note item assignments. The compiler updates only the name that is assigned, and not a tensor's other names."""
    assign = Tensor.__setitem__

    def assign_item(tensor: Tensor, index: Any, value: Any) -> Any:
        trial.assigned.update(position for position, item in enumerate(inputs) if item is tensor)
        names = [] if isinstance(tensor, Parameter) else _find_names(tensor)
        if len(names) > 1:
            trial.reason = Reason.of(Code.PYTHON_ALIAS, name=names[0])
        return assign(tensor, index, value)

    with patch.object(Tensor, "__setitem__", assign_item):
        yield


def _find_names(tensor: Tensor) -> list[str]:
    """Return the local variables of the running block that refer to a tensor."""
    frame = inspect.currentframe()
    names: list[str] = []
    while frame is not None and frame.f_code is not try_as_python.__code__:
        if is_user_module(frame.f_globals.get("__name__")):
            names += [name for name, item in frame.f_locals.items() if item is tensor]
        frame = frame.f_back
    return names
