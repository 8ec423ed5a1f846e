"""Thread-safe parsing of Python source.

In some releases of Python 3.11, including 3.11.7, concurrent calls of `ast.parse` can raise SystemError
(https://github.com/python/cpython/issues/106905). The lock also limits the memory use to that of one parse.
"""

import ast
import threading
from typing import Any

_LOCK = threading.Lock()


def parse_module(source: bytes) -> ast.Module:
    """See `ast.parse`."""
    with _LOCK:
        return ast.parse(source)


def inspect_source(source: bytes) -> frozenset[str] | str:
    """Return the names that a module binds, or why it is not valid Python, phrased to follow its file name."""
    try:
        return frozenset(_find_bound_names(parse_module(source)))
    except SyntaxError as error:
        return f"line {error.lineno}: {error.msg}"
    except (ValueError, RecursionError, MemoryError) as error:  # a NUL byte, or nesting beyond the parser
        return f"cannot be parsed: {str(error) or 'it is nested too deeply'}"


def _find_bound_names(tree: ast.Module) -> set[str]:
    """Return the names that importing the module may bind at its top level; '*' for those of a star import."""
    names: set[str] = set()
    nodes: list[ast.AST] = list(tree.body)
    while nodes:
        match nodes.pop():
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                names.add(name)
            case ast.ImportFrom(names=aliases) | ast.Import(names=aliases):
                names |= {alias.asname or alias.name for alias in aliases}
            case ast.Name(id=name, ctx=ast.Store()):
                names.add(name)
            case other:
                nodes += ast.iter_child_nodes(other)
    return names


def parse_literal(text: str) -> Any:
    """See `ast.literal_eval`."""
    with _LOCK:
        return ast.literal_eval(text)
