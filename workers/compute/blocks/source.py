"""Static analysis of the user's functions, for assignments in branches that a traced pass has not taken."""

import ast
import inspect
import textwrap
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from types import CodeType
from typing import Any

Functions = Iterable[Callable[..., Any]]


def list_written(functions: Functions) -> Iterator[str]:
    """Yield the attributes that functions assign, and the containers of others that they change, as source text."""
    for function in functions:
        nodes = [*ast.walk(parse_function(function.__code__))]
        local = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
        local |= {node.kwarg.arg for node in nodes if isinstance(node, ast.arguments) and node.kwarg}
        for node in nodes:
            match node:
                case ast.Attribute(ctx=ast.Store()):
                    yield ast.unparse(node)
                case (
                    ast.Call(func=ast.Attribute(attr="append" | "extend", value=target), args=[_])
                    | ast.Call(func=ast.Attribute(attr="pop" | "clear" | "setdefault" | "insert", value=target))
                    | ast.Subscript(ctx=ast.Store(), value=ast.Attribute() as target)
                    | ast.Subscript(ctx=ast.Store(), value=target, slice=ast.Constant(value=str()) | ast.JoinedStr())
                ):
                    if getattr(target, "id", "") not in local:
                        yield ast.unparse(target)


def find_overwritten(functions: Functions) -> set[str]:
    """Return the attributes that functions assign in every call, without reading the previous value."""
    return {name for function in functions for name in _find_assigned(parse_function(function.__code__).body)}


def _find_assigned(statements: Iterable[ast.stmt]) -> set[str]:
    names: set[str] = set()
    for statement in statements:
        match statement:
            case ast.Assign(targets=targets, value=value):
                names |= set().union(*map(_find_attributes, targets)) - _find_attributes(value)
            case ast.If(body=body, orelse=other):
                names |= _find_assigned(body) & _find_assigned(other)
            case ast.FunctionDef(body=body) | ast.For(body=body) | ast.With(body=body):
                names |= _find_assigned(body)
    return names


def _find_attributes(expression: ast.expr) -> set[str]:
    return {node.attr for node in ast.walk(expression) if isinstance(node, ast.Attribute)}


@cache
def parse_function(code: CodeType) -> ast.Module:
    """Return the syntax tree of a function, whose first line has the number 1. It is empty if there is no source."""
    try:
        return ast.parse(textwrap.dedent(inspect.getsource(code)))
    except (OSError, SyntaxError):  # generated code, or a lambda within a longer expression
        return ast.Module([], [])
