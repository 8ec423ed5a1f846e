"""Thread-safe parsing of Python source, with a CPU time limit for large files.

In some releases of Python 3.11, including 3.11.7, concurrent calls of `ast.parse` can raise SystemError
(https://github.com/python/cpython/issues/106905). The lock also limits the memory use to that of one parse.
"""

import ast
import pickle
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from workers.common.messages.reason import Reason

T = TypeVar("T")
MAX_INLINE_BYTES = 16 << 10
"""A larger module is parsed in a child process, because the parser holds the GIL."""
CPU_SECONDS = 0.5
"""CPU time rather than wall time, so that the result does not depend on the machine's load."""
CHILD = f"""
import gc, pickle, signal, sys
gc.disable()
sys.path.insert(0, sys.argv[1])
function, arguments = pickle.load(sys.stdin.buffer)
signal.setitimer(signal.ITIMER_PROF, {CPU_SECONDS})
result = pickle.dumps(function(*arguments))
signal.setitimer(signal.ITIMER_PROF, 0)
sys.stdout.buffer.write(result)
"""
_SLOTS = threading.BoundedSemaphore(2)
"""Limits the memory that the children use together."""
_LOCK = threading.Lock()


def parse_module(source: bytes) -> ast.Module:
    """Call `ast.parse` under the module's lock."""
    with _LOCK:
        return ast.parse(source)


def inspect_source(name: str, source: bytes) -> frozenset[str] | Reason:
    """Return the names that a module binds, or why it is not valid Python."""
    found = _inspect(name, source) if len(source) <= MAX_INLINE_BYTES else call_isolated(_inspect, name, source)
    # A file that takes too long to parse is accepted. Its errors are reported when a rank imports it.
    return frozenset("*") if found is None else found


def call_isolated(function: Callable[..., T], *arguments: Any) -> T | None:
    """Return the function's result, or None at the time limit. Its module may import no third-party library."""
    command = [sys.executable, "-I", "-S", "-c", CHILD, str(Path(__file__).parents[3])]
    with _SLOTS:
        done = subprocess.run(command, input=pickle.dumps((function, arguments)), stdout=subprocess.PIPE, check=False)
    if done.returncode == -signal.SIGPROF:
        return None
    done.check_returncode()
    result: T = pickle.loads(done.stdout)
    return result


def _inspect(name: str, source: bytes) -> frozenset[str] | Reason:
    try:
        return frozenset(_find_bound_names(parse_module(source)))
    except SyntaxError as error:
        return Reason.of("bundle_syntax_error", name=name, line=error.lineno, why=error.msg)
    except (ValueError, RecursionError, MemoryError) as error:  # a NUL byte, or nesting beyond the parser
        return Reason.of("bundle_unparsable", name=name, why=str(error) or "it is nested too deeply")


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
    """Call `ast.literal_eval` under the module's lock."""
    with _LOCK:
        return ast.literal_eval(text)
