"""Static analysis of the user's functions: the lines that may have side effects, and where a variable's value flows.

Variables are identified by name alone, so two attributes with one name count as one.
"""

import ast
import random
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import CodeType

import numpy as np

from workers.compute.blocks.source import parse_function

GENERATORS = random.Random, np.random.RandomState, np.random.Generator
DRAWS = frozenset(name for kind in GENERATORS for name in dir(kind) if name[0] != "_") - {"seed"} | {"rvs"}
TENSOR_LIBRARIES = frozenset({"ops", "mint", "F", "P", "ms", "mindspore", "np", "numpy", "mnp", "math"})
"""Their functions with the names of draws, such as `ops.rand` and `np.power`, use no generator of Python or NumPy."""
WRITES_RECEIVER = re.compile(r"append|appendleft|extend|insert|add|update|pop|popleft|clear|setdefault|\w*[a-z]_")
WRITES_ARGUMENT = re.compile(r"assign|scatter|inplace|^next$|^setattr$", re.IGNORECASE)
CONSTRUCTORS = "default_rng", "RandomState"
GLOBAL_GENERATOR = "random"
ENTROPY = "<entropy>"
"""Stands for the source of the seed that NumPy takes for each new generator, also if it then replaces it."""
MAX_PLACES = 3


@dataclass(frozen=True, slots=True)
class Line:
    """A statement or call in the user's source."""

    path: str
    number: int
    names: frozenset[str] = frozenset()
    """The variables that it may change, or in a draw the names of its generator."""
    is_local: bool = False
    """Whether it changes only what its function has created."""


@dataclass(frozen=True, slots=True)
class Flow:
    """The variables that a statement reads, also in the conditions around it, and those that it writes."""

    reads: frozenset[str]
    writes: frozenset[str] = frozenset()
    is_result: bool = False


def list_effects(functions: Iterable[CodeType]) -> list[Line]:
    """Return the lines that may do more than to bind a local variable."""
    lines = []
    for code in functions:
        created = set(code.co_varnames[code.co_argcount + code.co_kwonlyargcount :])
        for node in ast.walk(parse_function(code)):
            if names := _find_changed(node, code):
                lines.append(_locate(node, code, names, is_local=names <= created))
    return lines


def list_draws(functions: Iterable[CodeType]) -> list[Line]:
    """Return the calls that may draw from a generator of Python or NumPy."""
    calls = ((node, code) for node, code in _walk(functions) if isinstance(node, ast.Call))
    return [_locate(call, code, names) for call, code in calls if (names := _find_generator(call, code))]


def list_augmented(functions: Iterable[CodeType]) -> list[Line]:
    """Return the statements such as `rate *= 0.5`, which compiled code applies to every name of the tensor."""
    nodes = _walk(functions)
    return [_locate(x, code) for x, code in nodes if isinstance(x, ast.AugAssign) and isinstance(x.target, ast.Name)]


def list_uses(functions: Iterable[CodeType], names: Collection[str]) -> list[Line]:
    """Return the lines that name one of these variables."""
    return [_locate(node, code) for node, code in _walk(functions) if _get_name(node) in names]


def describe_places(lines: Sequence[Line], names: Collection[str], folder: Path) -> str:
    """Return `FILE:LINE` for the lines that most probably concern these variables."""
    named = [line for line in lines if not line.names.isdisjoint(names)]
    chosen = named or [line for line in lines if not line.is_local] or lines
    paths = ((Path(path), number) for path, number in sorted({(line.path, line.number) for line in chosen}))
    places = [f"{x.relative_to(folder) if x.is_relative_to(folder) else x}:{number}" for x, number in paths]
    return ", ".join(places[:MAX_PLACES])


def reaches_result(names: Collection[str], functions: Iterable[CodeType], sinks: Collection[str] = ()) -> bool:
    """Return whether these variables may influence a return value, or `sinks`: variables, or calls as `NAME()`."""
    flows = [flow for code in functions for flow in _list_flows(parse_function(code).body, code, frozenset())]
    reached = set(names)
    while active := [flow for flow in flows if not flow.reads.isdisjoint(reached)]:
        if any(flow.is_result or not flow.writes.isdisjoint(sinks) for flow in active):
            return True
        flows = [flow for flow in flows if flow.reads.isdisjoint(reached)]
        reached.update(*(flow.writes for flow in active))
    return False


def _walk(functions: Iterable[CodeType]) -> Iterator[tuple[ast.AST, CodeType]]:
    return ((node, code) for code in functions for node in ast.walk(parse_function(code)))


def _locate(node: ast.AST, code: CodeType, names: Iterable[str] = (), *, is_local: bool = False) -> Line:
    return Line(code.co_filename, code.co_firstlineno + getattr(node, "lineno", 1) - 1, frozenset(names), is_local)


def _find_generator(call: ast.Call, code: CodeType) -> set[str]:
    """Return the names by which a call may refer to a generator."""
    if _get_name(call.func) in CONSTRUCTORS and not call.args and not call.keywords:
        return {ENTROPY}
    if _get_name(call.func) not in DRAWS:
        return set()
    match call.func:
        case ast.Attribute(value=receiver) if _get_name(receiver) not in TENSOR_LIBRARIES:
            return _find_read(receiver)
        case ast.Name(id=name) if name in code.co_names:  # imported from `random` or `numpy.random`
            return {GLOBAL_GENERATOR}
        case _:
            return set()


def _find_changed(node: ast.AST, code: CodeType) -> set[str]:
    match node:
        case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
            return {_get_name(node)}
        case ast.Name(ctx=ast.Store(), id=name) if name in code.co_freevars or name in code.co_names:
            return {name} - {*code.co_varnames, *code.co_cellvars}
        case ast.AugAssign(target=target):
            return {_get_name(target)}
        case ast.Expr(value=ast.Call(func=ast.Attribute(value=ast.Name(id="self")), args=[first, *_]) as call):
            is_attribute = isinstance(first, ast.Attribute)  # a primitive may assign to it
            return {_get_name(first)} if is_attribute else _find_modified(call)
        case ast.Call():
            return _find_modified(node)
        case _:
            return set()


def _find_modified(call: ast.Call) -> set[str]:
    name = _get_name(call.func)
    if isinstance(call.func, ast.Attribute) and WRITES_RECEIVER.fullmatch(name):
        receiver = _get_name(call.func.value)
        if receiver not in (*TENSOR_LIBRARIES, "self"):
            return {receiver}
    return {_get_name(call.args[0])} if call.args and WRITES_ARGUMENT.search(name) else set()


def _get_name(node: ast.AST) -> str:
    """Return the last name in an expression such as `self.counts[0]`."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
        case ast.Subscript(value=value):
            return _get_name(value)
        case _:
            return ""


def _find_read(node: ast.AST) -> set[str]:
    """Return the variables whose values an expression or a simple statement uses."""
    children = [*ast.iter_child_nodes(node)]
    own: set[str] = set()
    match node:
        case ast.Call(func=function, args=[value, *_]) if _get_name(function).lower() == "depend":
            children = [value]
        case ast.Call(func=ast.Attribute(value=receiver) as method):  # `x.mean()` does not read `self.mean`
            children = [receiver, *(child for child in children if child is not method)]
        case ast.Call(func=ast.Name(id="getattr"), args=[_, ast.Constant(value=str(name)), *_]):
            own = {name}
        case ast.Name(ctx=ast.Load(), id=name) | ast.Attribute(ctx=ast.Load(), attr=name):
            own = {name}
    return own.union(*map(_find_read, children))


def _list_flows(statements: Iterable[ast.AST], code: CodeType, conditions: frozenset[str]) -> Iterator[Flow]:
    """Yield the flows of statements. `NAME()` stands for whether, and with which arguments, a function runs."""
    running = _qualify([f"{code.co_name}()"], code)
    for statement in statements:
        children = [*ast.iter_child_nodes(statement)]
        nested = [child for child in children if isinstance(child, ast.stmt | ast.ExceptHandler)]
        own = [child for child in children if child not in nested]
        reads = conditions | running | _qualify(set().union(*map(_find_read, own)), code)
        nodes = [node for child in own for node in ast.walk(child)] + [statement]
        writes = {name for node in nodes for name in _find_changed(node, code)}
        writes |= {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
        if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call):
            writes.add(f"{_get_name(statement.value.func)}()")
        if isinstance(statement, ast.Return | ast.Break | ast.Continue):
            writes |= running
        is_returned = isinstance(statement, ast.Return) and statement.value is not None
        is_yielded = any(isinstance(node, ast.Yield | ast.YieldFrom) for node in nodes)
        yield Flow(reads, _qualify(writes, code), is_returned or is_yielded)
        yield from _list_flows(nested, code, reads)


def _qualify(names: Iterable[str], code: CodeType) -> frozenset[str]:
    """Give a function's local variables names of their own, unless it also uses an attribute of that name."""
    local = {*code.co_varnames} - {*code.co_names}
    return frozenset(f"{id(code)}.{name}" if name in local else name for name in names)
