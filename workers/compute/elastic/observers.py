"""Tells a hook or a dataset callback that only observes from one that may change the training.

Neither runs as in plain MindSpore, so its code is inspected instead. That can miss an indirect change, and the job
therefore always warns of an observer.
"""

import ast
import dis
import inspect
from collections.abc import Collection
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

from mindspore import dataset as ds

from workers.compute.script.objects import describe_references
from workers.compute.script.state import list_names_in_code
from workers.snapshot.graph import ObjectGraph
from workers.snapshot.nodes import Node, is_project_file, nested_code

RETURN_NOTHING = frozenset({"print", "append", "extend", "update", "info", "debug"})
"""The calls with which a lambda may record a value."""
GLOBAL_SETTERS = frozenset({"seed", "set_seed", "manual_seed", "environ", "putenv", "globals", "setattr"})


def is_observing_hook(hook: Any, read_names: Collection[str]) -> bool:
    """Return whether a hook returns nothing, and assigns neither to its arguments nor to any of `read_names`."""
    definition = _parse_function(getattr(hook, "__func__", hook))
    if definition is None:
        return False
    if isinstance(definition, ast.Lambda) and _name_call(definition.body) not in RETURN_NOTHING:
        return False
    arguments = {each.arg for each in ast.walk(definition.args) if isinstance(each, ast.arg)} - {"self"}
    return not any(_may_change(node, arguments, read_names) for node in ast.walk(definition))


def may_keep_values(hook: Any) -> bool:
    """Return whether a hook records a value, or assigns to anything but its arguments and local variables."""
    function = hook if inspect.isroutine(hook) else type(hook).__call__
    function = getattr(function, "__func__", function)
    definition = _parse_function(function)
    if definition is None:
        return False
    local = {*function.__code__.co_varnames} - {"self"}
    return any(_keeps_value(node, local) for node in ast.walk(definition))


def _keeps_value(node: ast.AST, local: set[str]) -> bool:
    if isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
        return getattr(node.value, "id", "") not in local
    return isinstance(node, ast.Global | ast.Nonlocal) or _name_call(node) in RETURN_NOTHING


def _parse_function(function: Any) -> ast.FunctionDef | ast.Lambda | None:
    if not isinstance(function, FunctionType) or not Path(function.__code__.co_filename).is_file():
        return None
    nodes = ast.walk(ast.parse(Path(function.__code__.co_filename).read_bytes()))
    line = function.__code__.co_firstlineno
    found = [node for node in nodes if isinstance(node, ast.FunctionDef | ast.Lambda) and node.lineno == line]
    return found[0] if len(found) == 1 else None


def _name_call(node: ast.AST) -> str:
    function = node.func if isinstance(node, ast.Call) else None
    return str(getattr(function, "attr", None) or getattr(function, "id", ""))


def _may_change(node: ast.AST, arguments: set[str], read_names: Collection[str]) -> bool:
    if isinstance(node, ast.Return):
        return not (node.value is None or (isinstance(node.value, ast.Constant) and node.value.value is None))
    if isinstance(node, ast.Global | ast.Nonlocal):
        return any(name in read_names for name in node.names)
    if isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
        return node.target.id in arguments
    if isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
        owner = node.value
        while isinstance(owner, ast.Attribute | ast.Subscript):
            owner = owner.value
        member = node.attr if isinstance(node, ast.Attribute) else getattr(node.slice, "value", None)
        return getattr(owner, "id", "") in arguments or (isinstance(member, str) and member in read_names)
    name = _name_call(node)
    return name.endswith("_") or name.startswith(("set", "assign"))  # MindSpore's names for in-place operators


def is_observing_callback(callback: Any, training: ObjectGraph) -> bool:
    """Return whether a dataset callback shares no changeable object with the training, and sets no global state."""
    if isinstance(callback, ds.WaitedDSCallback):  # it gets the network in its context
        return False
    own = ObjectGraph({"callback": callback}, _describe_own)
    if not GLOBAL_SETTERS.isdisjoint(list_names_in_code(own)):
        return False
    functions = [item for item in own.objects.values() if isinstance(item, FunctionType)]
    if _list_stored(functions) & list_names_in_code(training):
        return False
    shared = (own.objects[key[0]] for key, tracked in own.tracked.items() if tracked.owner in training.paths)
    return all(isinstance(item, ModuleType | type) or inspect.isroutine(item) for item in shared)


def _describe_own(item: Any) -> Node:
    """Leave out the classes of libraries, whose tables any two objects share."""
    is_library = isinstance(item, type) and item.__module__.startswith("mindspore.")
    return Node() if is_library else describe_references(item)


def _list_stored(functions: list[FunctionType]) -> set[str]:
    """Return the global variables and the attributes to which the user's functions assign after construction."""
    codes = (each.__code__ for each in functions if each.__name__ != "__init__")
    parts = (part for code in codes if is_project_file(code.co_filename) for part in nested_code(code))
    instructions = (each for part in parts for each in dis.get_instructions(part))
    return {each.argval for each in instructions if each.opname in ("STORE_GLOBAL", "STORE_ATTR")}
