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


def parse_literal(text: str) -> Any:
    """See `ast.literal_eval`."""
    with _LOCK:
        return ast.literal_eval(text)
